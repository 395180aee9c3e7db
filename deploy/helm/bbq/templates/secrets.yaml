{{- /*
The volumes depend on these Secrets, so they outlast the release as the volumes do. They are immutable, because
`helm template` generates new values each time: `kubectl apply` then fails, and doesn't lock the clients out.
*/ -}}
{{- define "bbq.token" -}}
bbq_{{ randBytes 32 | sha256sum | trunc 12 }}_{{ randAlphaNum 43 }}
{{- end }}
{{- if not .Values.existingSecret }}
{{- $name := include "bbq.name" . }}
{{- $keep := dict "helm.sh/resource-policy" "keep" }}
{{- $data := (lookup "v1" "Secret" .Release.Namespace $name).data }}
{{- if not $data }}
{{- if lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" $name) }}
{{- fail (printf "the claim data-%s-0 exists, but the Secret %s with its tokens and CA doesn't; restore that Secret, or set existingSecret" $name $name) }}
{{- end }}
{{- $ca := genCAWithKey (printf "BBQ local CA %s" (randAlphaNum 16)) 36500 (genPrivateKey "ecdsa") }}
{{- $data = dict
  "cluster.secret" (randAlphaNum 64 | b64enc)
  "admin.token" (include "bbq.token" . | b64enc)
  "app.token" (include "bbq.token" . | b64enc)
  "ca-with-key.pem" (print $ca.Cert $ca.Key | b64enc)
}}
{{- end }}
apiVersion: v1
kind: Secret
{{ include "bbq.metadata" (dict "root" . "annotations" $keep) }}
immutable: true
data:
  {{- toYaml $data | nindent 2 }}
---
# What applications mount.
{{- $ca := .Values.tls.ca }}
{{- if not (or $ca .Values.tls.existingSecret) }}
{{- $ca = get $data "ca-with-key.pem" | b64dec | regexFind `(?s)-----BEGIN CERTIFICATE-----.*-----END CERTIFICATE-----\n` }}
{{- end }}
{{- /* Helm would fail on this Secret, but change the pods all the same. */}}
{{- with (lookup "v1" "Secret" .Release.Namespace (printf "%s-client" $name)).data }}
{{- if ne (get . "ca.pem") (b64enc $ca) }}
{{- fail (printf "the Secret %s-client has another CA, and is immutable; delete it, upgrade, and restart the applications" $name) }}
{{- end }}
{{- end }}
apiVersion: v1
kind: Secret
{{ include "bbq.metadata" (dict "root" . "suffix" "-client" "annotations" $keep) }}
immutable: true
data:
  token: {{ get $data "app.token" }}
  {{- with $ca }}
  ca.pem: {{ b64enc . }}
  {{- end }}
{{- end }}
