{{- $service := .Values.service }}
{{- $ports := include "bbq.servicePorts" . }}
{{- /* A client-side patch tells ports apart by their numbers alone, so removing UDP would remove TCP too. */}}
{{- with lookup "v1" "Service" .Release.Namespace (include "bbq.name" .) }}
{{- $hasUdp := contains "UDP" (toJson .spec.ports) }}
{{- $isServerSide := contains `"operation":"Apply"` (toJson .metadata.managedFields) }}
{{- if and (ne $hasUdp (contains "UDP" $ports)) (not $isServerSide) }}
{{- fail (printf "without server-side apply, adding or removing UDP would break the Service's ports; upgrade with --server-side=true, or delete the Service %s first. `mesh`, `service.type` and `service.http3` decide whether it has UDP" .metadata.name) }}
{{- end }}
{{- end }}
apiVersion: v1
kind: Service
{{ include "bbq.metadata" (dict "root" . "labels" $service.labels "annotations" $service.annotations) }}
spec:
  type: {{ $service.type }}
  {{- range $key := list "ipFamilyPolicy" "externalTrafficPolicy" "loadBalancerClass" "loadBalancerSourceRanges" }}
  {{- with get $service $key }}
  {{ $key }}: {{ toJson . }}
  {{- end }}
  {{- end }}
  selector:
    {{- include "bbq.selector" . | nindent 4 }}
  ports:
    {{- fromJsonArray $ports | toYaml | nindent 4 }}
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
    # Also without `plaintext`. If no Service names this port, Istio passes it through as TCP, with the caller's own
    # x-forwarded-client-cert. Pods that still trust that header must stay safe while the other Service changes.
    - name: grpc
      protocol: TCP
      port: 6788
      appProtocol: grpc
    - name: operations
      protocol: TCP
      port: 6790
      appProtocol: http
