{{- $service := .Values.service }}
apiVersion: v1
kind: Service
{{ include "bbq.metadata" (dict "root" . "labels" $service.labels "annotations" $service.annotations) }}
spec:
  type: {{ $service.type }}
  {{- range $key := list "externalTrafficPolicy" "loadBalancerClass" "loadBalancerSourceRanges" }}
  {{- with get $service $key }}
  {{ $key }}: {{ toJson . }}
  {{- end }}
  {{- end }}
  selector:
    {{- include "bbq.selector" . | nindent 4 }}
  ports:
    {{- include "bbq.ports" . | fromJsonArray | toYaml | nindent 4 }}
---
# Gives each node an address of its own.
apiVersion: v1
kind: Service
{{ include "bbq.metadata" (dict "root" . "suffix" "-nodes" "labels" (dict "app.kubernetes.io/component" "nodes")) }}
spec:
  clusterIP: None
  # A node is ready once it reaches the others, and for that they need its address.
  publishNotReadyAddresses: true
  selector:
    {{- include "bbq.selector" . | nindent 4 }}
  ports:
    - name: nodes
      protocol: TCP
      port: 6789
      appProtocol: tls
    - name: operations
      protocol: TCP
      port: 6790
      appProtocol: http
