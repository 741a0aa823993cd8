{{/* Kubernetes appends 11 characters to the name of a StatefulSet for a label, which may have 63. */}}
{{- define "haypile.name" -}}
{{- $name := ternary .Release.Name (printf "%s-haypile" .Release.Name) (contains "haypile" .Release.Name) -}}
{{- $name | replace "." "-" | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{- define "haypile.selector" -}}
app.kubernetes.io/name: haypile
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "haypile.labels" -}}
{{ include "haypile.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}

{{/* The domain of the pods' names. The resolver's search list adds the domain of the Kubernetes cluster. */}}
{{- define "haypile.domain" -}}
{{ include "haypile.name" . }}-nodes.{{ .Release.Namespace }}.svc
{{- end -}}

{{/* It does not depend on the number of replicas, so that scaling restarts no pod. */}}
{{- define "haypile.cluster" -}}
{{- $name := include "haypile.name" . -}}
{{- $nodes := list -}}
{{- range until (int .Values.registryNodes) -}}
{{- $nodes = append $nodes (printf "%s-%d.%s:%d" $name . (include "haypile.domain" $) (int $.Values.port)) -}}
{{- end -}}
haypile://{{ join "," $nodes }}/{{ $name }}
{{- end -}}

{{- define "haypile.secret" -}}
{{ .Values.password.secretName | default (include "haypile.name" .) }}
{{- end -}}

{{/* The data is below the top of the volume, which may have a lost+found. */}}
{{- define "haypile.config" -}}
data_dir = "/data/node"
{{- range $key, $value := .Values.config }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end -}}

{{/* Refuses values with which the cluster would never form, or that would have no effect. */}}
{{- define "haypile.check" -}}
{{- $copies := int (.Values.config.cluster_copies | default 3) -}}
{{- $needed := add $copies (sub 1 (mod $copies 2)) -}}
{{- if lt (int .Values.replicas) (int $needed) -}}
{{- fail (printf "config.cluster_copies is %d, so replicas must be at least %d" $copies $needed) -}}
{{- end -}}
{{- if lt (int .Values.replicas) (int .Values.registryNodes) -}}
{{- fail "replicas must be at least registryNodes" -}}
{{- end -}}
{{- range list "data_dir" "port" "admin_port" "cluster" "cluster_announce_ip" "replica_announce_ip" "requirepass" "masterauth" -}}
{{- if hasKey $.Values.config . -}}
{{- fail (printf "config.%s is set by the chart" .) -}}
{{- end -}}
{{- end -}}
{{- end -}}
