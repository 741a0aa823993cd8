{{- /* Other upgrades must not depend on this job, because they may be meant to repair the cluster. */ -}}
{{- $replicas := include "haypile.replicas" . | int }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "haypile.name" .) }}
{{- if and .Release.IsUpgrade (gt (dig "spec" "replicas" (add1 $replicas) $running | int) $replicas) }}
# Drains the nodes that a lower number of replicas removes. If it fails, Helm removes none.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "haypile.name" . }}-drain
  labels:
    {{- include "haypile.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  # It lacks the nodes' labels, so that neither the Services nor the disruption budget count it.
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        seccompProfile:
          type: RuntimeDefault
      {{- include "haypile.scheduling" . }}
      containers:
        - name: drain
          {{- include "haypile.image" . }}
          command:
            - sh
            - -c
            - |
              status=$(haypile cluster status) || [ $? -eq 1 ] || exit
              nodes=$(echo "$status" | while read -r node answers rest; do
                pod=${node%%.*}
                case "$node $answers" in
                  *.{{ include "haypile.domain" . }}:*" yes" | *.{{ include "haypile.domain" . }}:*" no")
                    [ "${pod##*-}" -lt {{ $replicas }} ] || echo "$node" ;;
                esac
              done)
              [ -z "$nodes" ] || exec haypile cluster drain --yes --wait $nodes
          env:
            - name: HAYPILE_CLUSTER
              value: {{ include "haypile.cluster" . | quote }}
            - name: HAYPILE_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: {{ include "haypile.secret" . | quote }}
                  key: {{ include "haypile.verbatim" (list "password.key" .Values.password.key) | quote }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources:
            requests: {cpu: 50m, memory: 128Mi}
            limits: {memory: 128Mi}
{{- end }}
