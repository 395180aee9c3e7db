{{- define "bbq.name" -}}
{{- if contains .Chart.Name .Release.Name -}}
{{ .Release.Name | trunc 50 | trimSuffix "-" }}
{{- else -}}
{{ printf "%s-%s" .Release.Name .Chart.Name | trunc 50 | trimSuffix "-" }}
{{- end -}}
{{- end }}

{{- define "bbq.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "bbq.labels" -}}
{{ include "bbq.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{/* The DNS suffix of a node's address. */}}
{{- define "bbq.domain" -}}
{{ include "bbq.name" . }}-nodes.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The host names by which clients reach a node, as JSON. Kubernetes substitutes the pod's name. */}}
{{- define "bbq.names" -}}
{{- $service := include "bbq.name" . -}}
{{- $inNamespace := printf "%s.%s" $service .Release.Namespace -}}
{{- $names := list $service $inNamespace (printf "%s.svc" $inNamespace) (printf "%s.svc.cluster.local" $inNamespace) -}}
{{- $own := printf "$(NODE).%s" (include "bbq.domain" .) -}}
{{- concat $names (list $own) .Values.names | toJson -}}
{{- end }}
