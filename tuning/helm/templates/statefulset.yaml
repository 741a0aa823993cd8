{{- include "haypile.check" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "haypile.name" . }}
  labels:
    {{- include "haypile.labels" . | nindent 4 }}
spec:
  serviceName: {{ include "haypile.name" . }}-nodes
  replicas: {{ .Values.replicas }}
  # No node is ready without the others, so they must start together. Updates still go pod by pod.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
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
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        # The image's entrypoint keeps any user but root, and fsGroup lets that user write to the volume.
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          {{- toYaml .Values.seccompProfile | nindent 10 }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ . | quote }}
        {{- end }}
      {{- end }}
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
      {{- range $key := list "nodeSelector" "tolerations" "topologySpreadConstraints" }}
      {{- with get $.Values $key }}
      {{ $key }}:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
      containers:
        - name: haypile
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          # The entrypoint appends them to `haypile server --config /etc/haypile/haypile.toml`.
          args:
            - --port={{ .Values.port }}
            - --admin-port={{ .Values.adminPort }}
            - --cluster=$(HAYPILE_CLUSTER)
            - --cluster-announce-ip=$(POD_NAME).{{ include "haypile.domain" . }}
            - --replica-announce-ip=$(POD_NAME).{{ include "haypile.domain" . }}
            - --requirepass=$(HAYPILE_PASSWORD)
            - --masterauth=$(HAYPILE_PASSWORD)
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
                  key: {{ .Values.password.key | quote }}
          ports:
            - name: redis
              containerPort: {{ .Values.port }}
            - name: admin
              containerPort: {{ .Values.adminPort }}
          # It succeeds during recovery too, so a long start needs no startup probe.
          livenessProbe:
            httpGet:
              path: /healthz
              port: admin
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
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
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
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
        {{- with .Values.storage.className }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size | quote }}
