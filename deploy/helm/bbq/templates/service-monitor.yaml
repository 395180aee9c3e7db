{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ include "bbq.metadata" (dict "root" . "labels" .Values.serviceMonitor.labels) }}
spec:
  selector:
    matchLabels:
      {{- include "bbq.selector" . | nindent 6 }}
      app.kubernetes.io/component: nodes
  endpoints:
    - port: operations
      # Otherwise the pod's namespace would replace the label for a namespace of queues.
      honorLabels: true
      relabelings:
        - targetLabel: job
          replacement: bbq
        # A pod gets a new address with each restart, and an alert would begin anew.
        - sourceLabels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_name]
          separator: /
          targetLabel: instance
{{- end }}
