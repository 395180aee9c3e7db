{{- /* With a single node, a budget would either do nothing or block every drain of its machine. */ -}}
{{- if eq (include "bbq.nodes" .) "3" }}
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "bbq.metadata" (dict "root" .) }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "bbq.selector" . | nindent 6 }}
{{- end }}
