apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "bbq.name" . }}
  labels:
    {{- include "bbq.labels" . | nindent 4 }}
data:
  bbq.toml: {{ list .Values.config .Values.quotas | compact | join "\n" | quote }}
  start.sh: |
    {{- .Files.Get "files/start.sh" | nindent 4 }}
  restore-identity.sh: |
    {{- .Files.Get "files/restore-identity.sh" | nindent 4 }}
