{{- define "bbq.appName" -}}
{{ .Values.nameOverride | default .Chart.Name }}
{{- end }}

{{/* A valid name for a Service, and short enough for the suffixes of the pods' labels. */}}
{{- define "bbq.name" -}}
{{- $app := include "bbq.appName" . -}}
{{- $name := contains $app .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name $app) -}}
{{- $name = regexReplaceAll "^[0-9]" $name "bbq-${0}" | replace "." "-" -}}
{{ .Values.fullnameOverride | default $name | trunc 50 | trimSuffix "-" }}
{{- end }}

{{- define "bbq.selector" -}}
app.kubernetes.io/name: {{ include "bbq.appName" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* An object's metadata. Takes a dictionary with `root`, and optionally `suffix`, `labels` and `annotations`. */}}
{{- define "bbq.metadata" -}}
{{- $chart := .root.Chart -}}
{{- $own := include "bbq.selector" .root | fromYaml -}}
{{- $_ := set $own "app.kubernetes.io/version" $chart.AppVersion -}}
{{- $_ := set $own "app.kubernetes.io/managed-by" .root.Release.Service -}}
{{- $_ := set $own "helm.sh/chart" (printf "%s-%s" $chart.Name $chart.Version | replace "+" "_") -}}
metadata:
  name: {{ include "bbq.name" .root }}{{ .suffix }}
  namespace: {{ .root.Release.Namespace | quote }}
  labels:
    {{- merge $own (.labels | default dict) .root.Values.commonLabels | toYaml | nindent 4 }}
  {{- with .annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}

{{/* The number of nodes. The claims tell whether there may be a cluster, also after an uninstall or a rollback. */}}
{{- define "bbq.nodes" -}}
{{- $name := include "bbq.name" . -}}
{{- $hasClaims := false -}}
{{- range list 1 2 -}}
{{- $hasClaims = or $hasClaims (not (empty (lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" $name .)))) -}}
{{- end -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
{{- $runsAlone := and $running (not (contains "BBQ_CLUSTER__PEERS" (toJson $running.spec))) -}}
{{- $nodes := .Values.nodes | default (ternary 3 1 (and $hasClaims (not $runsAlone))) | int -}}
{{- if and .Values.existingSecret (not .Values.nodes) -}}
{{- fail "existingSecret requires `nodes`, 1 or 3: `helm template` can't see how many are running, and one too few stops a cluster" -}}
{{- else if and $hasClaims (eq $nodes 1) -}}
{{- fail (printf "%s has the claims of three nodes, and one node of a cluster can't serve alone; set nodes=3. If the other two have never joined, you can instead delete data-%s-1 and data-%s-2" $name $name $name) -}}
{{- else if and (eq $nodes 1) (not .Values.bootstrap) -}}
{{- fail "bootstrap=false needs nodes=3; a single node that has lost its volume always starts empty" -}}
{{- end -}}
{{ $nodes }}
{{- end }}

{{/* The DNS suffix of a node's address. */}}
{{- define "bbq.domain" -}}
{{ include "bbq.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "bbq.url" -}}
{{- $host := .Values.tls.host | default (printf "%s.%s.svc" (include "bbq.name" .) .Release.Namespace) -}}
https://{{ ternary (printf "[%s]" $host) $host (contains ":" $host) }}:6789
{{- end }}

{{/* The ports that clients call, as a JSON list. */}}
{{- define "bbq.ports" -}}
{{- /* Without appProtocol, Istio would read the name `http2` as HTTP/2 without TLS. */ -}}
{{- $ports := list (dict "name" "http2" "protocol" "TCP" "port" 6789 "appProtocol" "tls") -}}
{{- if not .Values.mesh -}}
{{- $ports = append $ports (dict "name" "http3" "protocol" "UDP" "port" 6789) -}}
{{- end -}}
{{- if .Values.plaintext -}}
{{- if not .Values.mesh -}}
{{- fail "plaintext needs mesh=true; without sidecars, tokens and messages would cross the network unencrypted" -}}
{{- else if ne .Values.service.type "ClusterIP" -}}
{{- fail "plaintext needs service.type=ClusterIP; any other type would offer the port without TLS outside the mesh" -}}
{{- end -}}
{{- $ports = append $ports (dict "name" "grpc" "protocol" "TCP" "port" 6788 "appProtocol" "grpc") -}}
{{- end -}}
{{- if .Values.sqs.enabled -}}
{{- $ports = append $ports (dict "name" "sqs" "protocol" "TCP" "port" 9324 "appProtocol" (ternary "http" "tls" .Values.sqs.plaintext)) -}}
{{- else if or (regexMatch `(?m)^\s*(\[sqs\]|sqs\s*[.=])` .Values.config) (contains "BBQ_SQS__LISTEN" (toJson .Values.extraEnv)) -}}
{{- fail "SQS is configured, but the Service has no port for it; set sqs.enabled=true, which also sets its address" -}}
{{- end -}}
{{- if .Values.web.expose -}}
{{- $ports = append $ports (dict "name" "web" "protocol" "TCP" "port" 6791 "appProtocol" "tls") -}}
{{- end -}}
{{ toJson $ports }}
{{- end }}

{{/* Those of the ports that the Service has. AWS's built-in controller refuses a LoadBalancer with TCP and UDP. */}}
{{- define "bbq.servicePorts" -}}
{{- $service := .Values.service -}}
{{- if and $service.http3 .Values.mesh -}}
{{- fail "service.http3 needs mesh=false; a sidecar intercepts only TCP, so the nodes serve no HTTP/3 in a mesh" -}}
{{- end -}}
{{- $hasUdp := kindIs "bool" $service.http3 | ternary $service.http3 (ne $service.type "LoadBalancer") -}}
{{- $ports := list -}}
{{- range include "bbq.ports" . | fromJsonArray -}}
{{- if or $hasUdp (eq .protocol "TCP") -}}
{{- $ports = append $ports . -}}
{{- end -}}
{{- end -}}
{{ toJson $ports }}
{{- end }}

{{/* The pods' annotations, as a YAML map. In a mesh, port 6790 bypasses the sidecar, which would refuse Prometheus. */}}
{{- define "bbq.podAnnotations" -}}
{{- $annotations := deepCopy (.Values.podAnnotations | default dict) -}}
{{- /* Without the quotas, which the server reloads. */ -}}
{{- $_ := set $annotations "checksum/config" (sha256sum .Values.config) -}}
{{- if .Values.mesh -}}
{{- range list "traffic.sidecar.istio.io/excludeInboundPorts" "config.linkerd.io/skip-inbound-ports" -}}
{{- $_ := set $annotations . (list (get $annotations .) "6790" | compact | join ",") -}}
{{- end -}}
{{- end -}}
{{ toYaml $annotations }}
{{- end }}

{{/* The container's variables, as a YAML map. Kubernetes substitutes the pod's name for $(NODE). */}}
{{- define "bbq.env" -}}
{{- $name := include "bbq.name" . -}}
{{- $domain := include "bbq.domain" . -}}
{{- $service := printf "%s.%s" $name .Release.Namespace -}}
{{- $names := list $name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service .Values.clusterDomain) -}}
BBQ_CONFIG: /etc/bbq/config/bbq.toml
# `[::]` takes both IPv4 and IPv6.
BBQ_LISTEN: "[::]:6789"
BBQ_OPERATIONS_LISTEN: "[::]:6790"
BBQ_WEB__LISTEN: "{{ ternary "[::]" "127.0.0.1" .Values.web.expose }}:6791"
BBQ_ADVERTISE: $(NODE).{{ $domain }}:6789
BBQ_MESH: "{{ .Values.mesh }}"
{{- if .Values.plaintext }}
BBQ_PLAINTEXT__LISTEN: "[::]:6788"
{{- end }}
{{- if (.Values.istio).identity }}
{{- if not (and .Values.plaintext .Values.istio.enabled) }}
{{- fail "istio.identity needs plaintext=true and istio.enabled=true; only Istio's sidecar on that port names the caller" }}
{{- end }}
# Istio's sidecar connects from these addresses, and appends to x-forwarded-client-cert.
BBQ_AUTH__PROXIES: '["127.0.0.6+append", "::6+append"]'
{{- end }}
BBQ_TLS__NAMES: {{ concat $names (compact (list .Values.tls.host)) .Values.tls.names | toJson | quote }}
BBQ_TLS__CA_FILE: /etc/bbq/secret/ca-with-key.pem
BBQ_AUTH__ADMIN_TOKEN_FILE: /etc/bbq/secret/admin.token
BBQ_AUTH__APP_TOKEN_FILE: /etc/bbq/secret/app.token
{{- with (.Values.podTokens).issuer }}
{{- if or (regexMatch `(?m)(^|[{,.])\s*issuer\s*=` $.Values.config) (contains "BBQ_JWT__ISSUER" (toJson $.Values.extraEnv)) }}
{{- fail "podTokens.issuer would replace jwt.issuer, because a server has only one issuer; remove one of the two" }}
{{- end }}
BBQ_JWT__ISSUER: {{ quote . }}
BBQ_JWT__AUDIENCE: {{ $.Values.podTokens.audience | default "bbq" | quote }}
# Not by discovery: pods often can't reach the issuer's URL, or the `jwks_uri` that the API server names.
BBQ_JWT__KEYS: https://kubernetes.default.svc/openid/v1/jwks
BBQ_JWT__CA: /etc/bbq/kubernetes/ca.crt
BBQ_JWT__KEYS_TOKEN_FILE: /etc/bbq/kubernetes/token
{{- end }}
# A single node has the secret too. Kubernetes restarts it only when the two new pods are ready, so it must admit them.
BBQ_CLUSTER__SECRET_FILE: /etc/bbq/secret/cluster.secret
{{- if eq (include "bbq.nodes" .) "3" }}
BBQ_CLUSTER__PEERS: '["{{ $name }}-0.{{ $domain }}:6789", "{{ $name }}-1.{{ $domain }}:6789", "{{ $name }}-2.{{ $domain }}:6789"]'
BBQ_CLUSTER__BOOTSTRAP: "{{ .Values.bootstrap }}"
{{- end }}
{{- if .Values.sqs.enabled }}
BBQ_SQS__LISTEN: "[::]:9324"
{{- if .Values.sqs.plaintext }}
BBQ_SQS__PLAINTEXT: "true"
{{- end }}
{{- if .Values.sqs.encryptedDisk }}
BBQ_SQS__ENCRYPTED_DISK: "true"
{{- end }}
{{- end }}
{{- if .Values.maintenance }}
MAINTENANCE: "true"
{{- end }}
# For `kubectl exec POD -- bbq ...`.
BBQ_TOKEN_FILE: /etc/bbq/secret/admin.token
{{- if .Values.tls.existingSecret }}
BBQ_TLS__CERTIFICATE: /etc/bbq/tls/tls.crt
BBQ_TLS__KEY: /etc/bbq/tls/tls.key
BBQ_URL: {{ include "bbq.url" . }}
{{- if .Values.tls.ca }}
BBQ_CA_FILE: /etc/bbq/config/ca.pem
{{- end }}
{{- else }}
BBQ_URL: https://127.0.0.1:6789
BBQ_CA_FILE: /data/bbq-data/ca.pem
{{- end }}
{{- end }}
