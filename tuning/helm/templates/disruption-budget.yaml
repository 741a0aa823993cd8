# A slot needs a majority of its copies, and the registry a majority of its nodes.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "haypile.name" . }}
  labels:
    {{- include "haypile.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "haypile.selector" . | nindent 6 }}
