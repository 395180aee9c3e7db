{{- if .Values.serviceAccount.create }}
{{- $object := include "bbq.metadata" (dict "root" . "annotations" .Values.serviceAccount.annotations) | fromYaml }}
{{- $_ := set $object.metadata "name" (.Values.serviceAccount.name | default $object.metadata.name) }}
apiVersion: v1
kind: ServiceAccount
{{ toYaml $object }}
{{- end }}
