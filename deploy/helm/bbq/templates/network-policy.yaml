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
        {{- if .Values.mesh }}
        # Traffic for the ports above arrives on 4143 in Linkerd, and on 15008 in Istio's ambient mode.
        - { protocol: TCP, port: 4143 }
        - { protocol: TCP, port: 15008 }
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
        {{- if $.Values.mesh }}
        # The sidecar's own metrics: 4191 in Linkerd, and 15020 and 15090 in Istio.
        - { protocol: TCP, port: 4191 }
        - { protocol: TCP, port: 15020 }
        - { protocol: TCP, port: 15090 }
        {{- end }}
      from:
        {{- toYaml . | nindent 8 }}
    {{- end }}
    {{- if .Values.mesh }}
    # In Istio's ambient mode, the kubelet's probes come from these link-local addresses.
    - ports:
        - protocol: TCP
          port: 6790
      from:
        - ipBlock: { cidr: 169.254.7.127/32 }
        - ipBlock: { cidr: "fd16:9254:7127:1337:ffff:ffff:ffff:ffff/128" }
    {{- end }}
{{- end }}
