{{/*
Turns values as people write them into what the server and Kubernetes read, or refuses them.

Helm hands over every number of a values file as a float, and no longer knows how it was written: 0770, 504 and 504.0
are the same. With --set, a whole number is an integer and any other a string.
*/}}

{{/* A scalar as text. A whole number has neither an exponent nor a point. */}}
{{- define "haypile.text" -}}
{{- if and (kindIs "float64" .) (eq (floor .) (float64 .)) }}{{ printf "%.0f" . }}{{ else }}{{ . }}{{ end -}}
{{- end -}}

{{/* [NAME VALUE]: text in which every character counts. Nothing for null. */}}
{{- define "haypile.verbatim" -}}
{{- $value := index . 1 -}}
{{- if or (kindIs "float64" $value) (kindIs "bool" $value) -}}
{{- fail (printf "%s needs quotes, or --set-string: without them YAML changes 1.10, 007 and yes" (index . 0)) -}}
{{- end -}}
{{- if not (kindIs "invalid" $value) }}{{ $value }}{{ end -}}
{{- end -}}

{{/* [NAME VALUE MIN MAX]: a whole number, in digits. */}}
{{- define "haypile.integer" -}}
{{- $text := include "haypile.text" (index . 1) -}}
{{- if regexMatch `^[0-9]+(\.[0-9]+)?[eE]\+?[0-9]+$` $text }}{{ $text = include "haypile.text" (float64 $text) }}{{ end -}}
{{- $fits := and (ge (float64 $text) (float64 (index . 2))) (le (float64 $text) (float64 (index . 3))) -}}
{{- if not (and $fits (regexMatch `^(0|-?[1-9][0-9]*)$` $text) (eq $text (int64 $text | toString))) -}}
{{- fail (printf "%s must be a whole number from %v to %v, not %s" (index . 0) (index . 2) (index . 3) $text) -}}
{{- end -}}
{{- $text -}}
{{- end -}}

{{/* [NAME VALUE]: a size in the units of Kubernetes or of Redis, as bytes. As in Redis, m is a million. */}}
{{- define "haypile.bytes" -}}
{{- $text := include "haypile.text" (index . 1) -}}
{{- $number := regexFind `^[0-9]+(\.[0-9]+)?([eE]\+?[0-9]+)?` $text -}}
{{- $units := dict "" 1 "b" 1 -}}
{{- $decimal := 1 -}}
{{- $binary := 1 -}}
{{- range list "k" "m" "g" "t" "p" -}}
{{- $decimal = mul $decimal 1000 -}}
{{- $binary = mul $binary 1024 -}}
{{- $units = merge $units (dict . $decimal (print . "i") $binary (print . "b") $binary (print . "ib") $binary) -}}
{{- end -}}
{{- $unit := get $units (trimPrefix $number $text | trim | lower) -}}
{{- if not (and $number $unit) -}}
{{- fail (printf "%s must be a size such as 512Mi, 2Gi or 500M, not %s" (index . 0) $text) -}}
{{- end -}}
{{- if regexMatch `^(0|[1-9][0-9]*)$` $text }}{{ $text }}{{ else }}{{ mulf $number $unit | ceil | printf "%.0f" }}{{ end -}}
{{- end -}}

{{/* [NAME VALUE]: a quantity of Kubernetes. */}}
{{- define "haypile.quantity" -}}
{{- $name := index . 0 -}}
{{- $text := include "haypile.text" (index . 1) -}}
{{- if not (regexMatch `^([0-9]+\.?[0-9]*|\.[0-9]+)([KMGTPE]i|[mkMGTPE]|[eE][-+]?[0-9]+)?$` $text) -}}
{{- fail (printf "%s must be a quantity of Kubernetes such as 2, 2Gi or 500M, not %s" $name $text) -}}
{{- end -}}
{{- if and (hasSuffix "m" $text) (regexMatch `memory|storage` $name) -}}
{{- fail (printf "%s is %s, which Kubernetes reads as thousandths of a byte: write M or Mi" $name $text) -}}
{{- end -}}
{{- $text -}}
{{- end -}}

{{/* Annotations or labels. Kubernetes takes only strings there. */}}
{{- define "haypile.strings" -}}
{{- $strings := dict -}}
{{- range $key, $value := . -}}
{{- if and (kindIs "float64" $value) (ne (floor $value) (float64 $value)) }}{{ include "haypile.verbatim" (list $key $value) }}{{ end -}}
{{- if not (kindIs "invalid" $value) }}{{ $_ := set $strings $key (include "haypile.text" $value) }}{{ end -}}
{{- end -}}
{{- if $strings }}{{ toYaml $strings }}{{ end -}}
{{- end -}}

{{/* [NAME VALUE PARAMETER]: one of a parameter's words. YAML has turned yes and on into true, no and off into false. */}}
{{- define "haypile.word" -}}
{{- $text := index . 1 | toString | lower -}}
{{- $word := get (dict "true" "yes" "on" "yes" "false" "no" "off" "no") $text | default $text -}}
{{- $words := (index . 2).words | default (list "yes" "no") -}}
{{- if not (has $word $words) -}}
{{- fail (printf "%s must be one of %s, not %s" (index . 0) (join ", " $words) $text) -}}
{{- end -}}
{{- $word -}}
{{- end -}}

{{/* [KEY VALUE PARAMETER]: a value of the configuration file. PARAMETER is the entry in parameters.yaml. */}}
{{- define "haypile.setting" -}}
{{- $key := index . 0 -}}
{{- $value := index . 1 -}}
{{- $parameter := index . 2 -}}
{{- $name := print "config." $key -}}
{{- $items := ternary $value (list $value) (kindIs "slice" $value) -}}
{{- if eq $parameter.kind "integer" -}}
{{- include "haypile.integer" (list $name $value $parameter.min $parameter.max) -}}
{{- else if eq $parameter.kind "bytes" -}}
{{- include "haypile.integer" (list $name (include "haypile.bytes" (list $name $value)) $parameter.min $parameter.max) -}}
{{- else if eq $parameter.kind "switch" -}}
{{- include "haypile.word" (list $name $value $parameter) | eq "yes" -}}
{{- else if eq $parameter.kind "choice" -}}
{{- include "haypile.word" (list $name $value $parameter) | toJson -}}
{{- else if eq $parameter.kind "lines" -}}
{{- toStrings $items | toJson -}}
{{- else if and (eq $key "maxmemory_clients") (not (hasSuffix "%" (toString $value))) -}}
{{- include "haypile.bytes" (list $name $value) | toJson -}}
{{- else -}}
{{- $words := list -}}
{{- range $items -}}
{{- if or (eq $parameter.kind "secret") (eq $key "unixsocketperm") (kindIs "bool" .) (and (kindIs "float64" .) (ne (floor .) (float64 .))) -}}
{{- $words = append $words (include "haypile.verbatim" (list $name .)) -}}
{{- else -}}
{{- $words = append $words (include "haypile.text" .) -}}
{{- end -}}
{{- end -}}
{{- $separators := dict "pin_cpus" "," "userblacklist" "," "tls_ciphers" ":" "tls_ciphersuites" ":" -}}
{{- $text := join (get $separators $key | default " ") $words -}}
{{- if eq $key "client_output_buffer_limit" }}{{ $text = regexReplaceAll `([0-9][KMGT]i)\b` $text "${1}B" }}{{ end -}}
{{- toJson $text -}}
{{- end -}}
{{- end -}}
