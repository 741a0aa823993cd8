{{- include "haypile.check" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "haypile.name" . }}
  labels:
    {{- include "haypile.labels" . | nindent 4 }}
spec:
  serviceName: {{ include "haypile.name" . }}-nodes
  replicas: {{ include "haypile.replicas" . }}
  # No node is ready without the others, so they must start together. Updates still go pod by pod, but begin with
  # the last pod even while another is down. That node then keeps serving: see cluster_stop_wait_seconds.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
    # Without it, a pod that is deleted during a rollout may come back with the old values.
    rollingUpdate:
      partition: 0
  # A node that has just started neither votes nor leads for a few seconds.
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "haypile.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "haypile.labels" . | nindent 8 }}
      annotations:
        # A changed configuration restarts the pods.
        checksum/config: {{ include "haypile.config" . | sha256sum | quote }}
        {{- with include "haypile.strings" .Values.podAnnotations }}
        {{- . | nindent 8 }}
        {{- end }}
    spec:
      terminationGracePeriodSeconds: {{ include "haypile.grace" . }}
      {{- with include "haypile.verbatim" (list "serviceAccountName" .Values.serviceAccountName) }}
      serviceAccountName: {{ . | quote }}
      {{- end }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        # The image's entrypoint keeps any user but root, and fsGroup lets that user write to the volume.
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        {{- with .Values.seccompProfile }}
        seccompProfile:
          {{- toYaml . | nindent 10 }}
        {{- end }}
      {{- include "haypile.scheduling" . }}
      affinity:
        {{- if .Values.affinity }}
        {{- toYaml .Values.affinity | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "haypile.selector" . | nindent 20 }}
        {{- end }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: haypile
          {{- include "haypile.image" . }}
          # The entrypoint appends them to `haypile server --config /etc/haypile/haypile.toml`.
          args:
            - --port={{ include "haypile.port" . }}
            - --admin-port={{ include "haypile.adminPort" . }}
            - --cluster=$(HAYPILE_CLUSTER)
            - --cluster-announce-ip=$(POD_NAME).{{ include "haypile.domain" . }}
            - --replica-announce-ip=$(POD_NAME).{{ include "haypile.domain" . }}
            - --password-env=HAYPILE_PASSWORD
            # The rest of the grace period is for handing over the slots and flushing the memtables.
            - --cluster-stop-wait-seconds={{ sub (include "haypile.grace" .) 90 | max 0 }}
          # With the last two, `haypile cluster` needs no arguments in `kubectl exec`.
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: HAYPILE_CLUSTER
              value: {{ include "haypile.cluster" . | quote }}
            - name: HAYPILE_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: {{ include "haypile.secret" . | quote }}
                  key: {{ include "haypile.verbatim" (list "password.key" .Values.password.key) | quote }}
          {{- with include "haypile.verbatim" (list "s3SecretName" .Values.s3SecretName) }}
          envFrom:
            - secretRef:
                name: {{ . | quote }}
          {{- end }}
          ports:
            - name: redis
              containerPort: {{ include "haypile.port" . }}
            - name: admin
              containerPort: {{ include "haypile.adminPort" . }}
          # It succeeds during recovery too, so a long start needs no startup probe.
          livenessProbe:
            httpGet:
              path: /healthz
              port: admin
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            # A node that hangs does not wait for the others.
            terminationGracePeriodSeconds: {{ include "haypile.grace" . | min 120 }}
          readinessProbe:
            httpGet:
              path: /readyz?cluster
              port: admin
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
          lifecycle:
            # The Service stops sending new clients only a moment after the pod has begun to terminate.
            preStop:
              exec:
                command: [sleep, "5"]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          {{- $resources := dict }}
          {{- range $kind, $quantities := .Values.resources }}
          {{- range $name, $value := $quantities }}
          {{- if not (kindIs "invalid" $value) }}
          {{- $quantity := include "haypile.quantity" (list (printf "resources.%s.%s" $kind $name) $value) }}
          {{- $resources = merge $resources (dict $kind (dict $name $quantity)) }}
          {{- end }}
          {{- end }}
          {{- end }}
          resources:
            {{- toYaml $resources | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /data
            - name: config
              mountPath: /etc/haypile
              readOnly: true
      volumes:
        - name: config
          configMap:
            name: {{ include "haypile.name" . }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with include "haypile.verbatim" (list "storage.className" .Values.storage.className) }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ include "haypile.quantity" (list "storage.size" .Values.storage.size) | quote }}
