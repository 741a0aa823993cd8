apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "haypile.name" . }}
  labels:
    {{- include "haypile.labels" . | nindent 4 }}
data:
  haypile.toml: |
    {{- include "haypile.config" . | nindent 4 }}
