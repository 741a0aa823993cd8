{{/* What the pods of nodes and of jobs share, indented as in the template of a pod. */}}
{{- define "haypile.scheduling" }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        {{- $name := . }}
        {{- if kindIs "map" . }}{{ $name = .name }}{{ end }}
        - name: {{ include "haypile.verbatim" (list "image.pullSecrets" $name) | quote }}
        {{- end }}
      {{- end }}
      {{- with include "haypile.strings" .Values.nodeSelector }}
      nodeSelector:
        {{- . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- range . }}
        {{- $toleration := include "haypile.strings" (omit . "tolerationSeconds") | fromYaml }}
        {{- if not (kindIs "invalid" .tolerationSeconds) }}
        {{- $seconds := include "haypile.integer" (list "tolerationSeconds" .tolerationSeconds 0 2147483647) }}
        {{- $_ := set $toleration "tolerationSeconds" (int64 $seconds) }}
        {{- end }}
        - {{ toJson $toleration }}
        {{- end }}
      {{- end }}
{{- end }}

{{- define "haypile.image" }}
          {{- $tag := include "haypile.verbatim" (list "image.tag" .Values.image.tag) | default .Chart.AppVersion }}
          image: "{{ .Values.image.repository }}:{{ $tag }}"
          {{- with .Values.image.pullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
{{- end }}
