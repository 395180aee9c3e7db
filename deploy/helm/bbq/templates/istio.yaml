{{- if and .Values.plaintext .Values.istio.enabled }}
{{- $domain := printf "%s.svc.%s" .Release.Namespace .Values.clusterDomain }}
{{- $service := printf "%s.%s" (include "bbq.name" .) $domain }}
{{- $nodes := include "bbq.domain" . }}
{{- /* Istio applies the route of a headless Service to its pods' names too, and keeps the pod that the caller chose. */}}
{{- range $suffix, $host := dict "" $service "-nodes" $nodes }}
apiVersion: networking.istio.io/v1
kind: VirtualService
{{ include "bbq.metadata" (dict "root" $ "suffix" $suffix) }}
spec:
  hosts: [{{ $host }}]
  http:
    # The route has no timeout, because a subscription is one endless response.
    - match: [{ port: 6788 }]
      route: [{ destination: { host: {{ $host }}, port: { number: 6788 } } }]
      # Only calls that never reached a node. Istio's default also retries UNAVAILABLE, which stores a publish twice.
      retries: { attempts: 3, retryOn: "connect-failure,refused-stream,reset-before-request" }
---
{{- end }}
apiVersion: networking.istio.io/v1
kind: DestinationRule
{{ include "bbq.metadata" (dict "root" .) }}
spec:
  host: {{ $service }}
  trafficPolicy:
    # Kubernetes keeps a lost machine's pod in the Service for about a minute. Callers must skip it by themselves.
    connectionPool:
      tcp: { connectTimeout: 1s }
    outlierDetection:
      # Only failed connections count. During an election, healthy nodes answer UNAVAILABLE too.
      splitExternalLocalOriginErrors: true
      consecutiveLocalOriginFailures: 2
      consecutive5xxErrors: 0
      # The default of 10 % never ejects one of three nodes.
      maxEjectionPercent: 34
      interval: 1s
      baseEjectionTime: 5s
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
{{ include "bbq.metadata" (dict "root" . "suffix" "-nodes") }}
spec:
  host: {{ $nodes }}
  trafficPolicy:
    # The sidecar can't choose another pod, so it only fails early. The nodes' own traffic keeps Istio's defaults.
    portLevelSettings:
      - port: { number: 6788 }
        connectionPool:
          tcp: { connectTimeout: 1s }
---
# A ping ends at the next sidecar, so the caller's sidecar must ping the node's, and that one the server. Otherwise calls
# wait for 15 minutes on a lost machine. TCP keepalive would not do: it pauses while sent data is unacknowledged.
{{- $filter := include "bbq.metadata" (dict "root" . "suffix" (printf ".%s" .Release.Namespace)) | fromYaml }}
{{- $_ := set $filter.metadata "namespace" .Values.istio.filterNamespace }}
apiVersion: networking.istio.io/v1alpha3
kind: EnvoyFilter
{{ toYaml $filter }}
spec:
  configPatches:
    {{- range $host := list $service $nodes }}
    - applyTo: CLUSTER
      match:
        cluster: { service: {{ $host }}, portNumber: 6788 }
      patch:
        operation: MERGE
        value:
          typed_extension_protocol_options:
            envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
              "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
              explicit_http_config:
                http2_protocol_options:
                  connection_keepalive: { interval: 3s, timeout: 5s }
    {{- end }}
{{- end }}
