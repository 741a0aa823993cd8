{{/* Kubernetes appends 11 characters to the name of a StatefulSet for a label, which may have 63. */}}
{{- define "haypile.name" -}}
{{- $name := ternary .Release.Name (printf "%s-haypile" .Release.Name) (contains "haypile" .Release.Name) -}}
{{- $name | replace "." "-" | trunc 52 | trimAll "-" -}}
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
{{- $nodes = append $nodes (printf "%s-%d.%s:%s" $name . (include "haypile.domain" $) (include "haypile.port" $)) -}}
{{- end -}}
haypile://{{ join "," $nodes }}/{{ $name }}
{{- end -}}

{{- define "haypile.secret" -}}
{{ include "haypile.verbatim" (list "password.secretName" .Values.password.secretName) | default (include "haypile.name" .) }}
{{- end -}}

{{- define "haypile.port" -}}
{{ include "haypile.integer" (list "port" .Values.port 1024 65535) }}
{{- end -}}

{{- define "haypile.adminPort" -}}
{{ include "haypile.integer" (list "adminPort" .Values.adminPort 1024 65535) }}
{{- end -}}

{{- define "haypile.replicas" -}}
{{ include "haypile.integer" (list "replicas" .Values.replicas 1 1000) }}
{{- end -}}

{{- define "haypile.grace" -}}
{{ include "haypile.integer" (list "terminationGracePeriodSeconds" .Values.terminationGracePeriodSeconds 15 2147483647) }}
{{- end -}}

{{/*
The data is below the top of the volume, which may have a lost+found. Without the two addresses, nothing outside the pod
would reach it. Pods of the earlier version read the new file too if they restart, so new parameters are arguments.
*/}}
{{- define "haypile.config" -}}
data_dir = "/data/node"
{{- $parameters := .Files.Get "parameters.yaml" | fromYaml }}
{{- $config := dict "bind" "*" "admin_bind" "0.0.0.0" }}
{{- range $key, $value := .Values.config }}
{{- if not (kindIs "invalid" $value) }}{{ $_ := set $config $key $value }}{{ end }}
{{- end }}
{{- range $key, $value := $config }}
{{- if has $key (list "data_dir" "port" "admin_port" "cluster" "cluster_announce_ip" "replica_announce_ip" "requirepass" "masterauth" "cluster_stop_wait_seconds") }}
{{- fail (printf "config.%s is set by the chart" $key) }}
{{- else if not (hasKey $parameters $key) }}
{{- fail (printf "config.%s is no parameter: docs/configuration.md has the keys, such as memory_budget" $key) }}
{{- end }}
{{ $key }} = {{ include "haypile.setting" (list $key $value (get $parameters $key)) }}
{{- end }}
{{- end -}}

{{/* Refuses values with which the cluster would never form. */}}
{{- define "haypile.check" -}}
{{- $replicas := include "haypile.replicas" . | int -}}
{{- $copies := include "haypile.config" . | regexFind "(?m)^cluster_copies = [0-9]+" | trimPrefix "cluster_copies = " | default 3 | int -}}
{{- $needed := add $copies (sub 1 (mod $copies 2)) -}}
{{- if lt $replicas (int $needed) -}}
{{- fail (printf "config.cluster_copies is %d, so replicas must be at least %d" $copies $needed) -}}
{{- end -}}
{{- if lt $replicas (int .Values.registryNodes) -}}
{{- fail "replicas must be at least registryNodes" -}}
{{- end -}}
{{- range $key := list "cluster_backup" "cluster_archive" -}}
{{- with get (default dict $.Values.config) $key -}}
{{- if not (hasPrefix "s3://" (toString .)) -}}
{{- fail (printf "config.%s must begin with s3://, since the pods share no directory" $key) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if eq (include "haypile.port" .) (include "haypile.adminPort" .) -}}
{{- fail "port and adminPort must differ" -}}
{{- end -}}
{{- if not (regexMatch "^[a-z]" .Release.Name) -}}
{{- fail "the name of the release must begin with a letter, as that of a Service does" -}}
{{- end -}}
{{- end -}}
