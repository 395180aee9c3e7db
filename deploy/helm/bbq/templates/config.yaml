apiVersion: v1
kind: ConfigMap
{{ include "bbq.metadata" (dict "root" .) }}
data:
  bbq.toml: {{ list .Values.config .Values.quotas | compact | join "\n" | quote }}
  {{- with .Values.tls.ca }}
  ca.pem: {{ quote . }}
  {{- end }}
