{{- /* With a single node, a budget would either do nothing or block every drain of its machine. */ -}}
{{- if gt (int .Values.nodes) 1 }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "bbq.name" . }}
  labels:
    {{- include "bbq.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "bbq.selector" . | nindent 6 }}
{{- end }}
