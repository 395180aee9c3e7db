{{- if .Values.networkPolicy.enabled }}
{{- if and .Values.serviceMonitor.enabled (not .Values.networkPolicy.metrics) }}
{{- fail "the NetworkPolicy would keep Prometheus from the metrics; name its pods or its namespace in networkPolicy.metrics" }}
{{- end }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "bbq.metadata" (dict "root" .) }}
spec:
  podSelector:
    matchLabels:
      {{- include "bbq.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        {{- range include "bbq.ports" . | fromJsonArray }}
        - {{ pick . "protocol" "port" | toJson }}
        {{- end }}
      {{- with .Values.networkPolicy.clients }}
      from:
        # The other nodes.
        - podSelector:
            matchLabels:
              {{- include "bbq.selector" $ | nindent 14 }}
        {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- with .Values.networkPolicy.metrics }}
    - ports:
        - protocol: TCP
          port: 6790
      from:
        {{- toYaml . | nindent 8 }}
    {{- end }}
{{- end }}
