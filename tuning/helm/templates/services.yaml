# For clients. Every node accepts commands for every key.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "haypile.name" . }}
  labels:
    {{- include "haypile.labels" . | nindent 4 }}
  {{- with include "haypile.strings" .Values.service.annotations }}
  annotations:
    {{- . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "haypile.selector" . | nindent 4 }}
  ports:
    - name: redis
      port: {{ include "haypile.port" . }}
      targetPort: redis
---
# Gives the pods their DNS names.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "haypile.name" . }}-nodes
  labels:
    {{- include "haypile.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A node becomes ready only after the others have reached it by its name.
  publishNotReadyAddresses: true
  selector:
    {{- include "haypile.selector" . | nindent 4 }}
  ports:
    - name: redis
      port: {{ include "haypile.port" . }}
      targetPort: redis
    - name: admin
      port: {{ include "haypile.adminPort" . }}
      targetPort: admin
