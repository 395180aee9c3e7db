{{- $name := include "bbq.name" . }}
{{- $nodes := include "bbq.nodes" . | int }}
{{- $selector := include "bbq.selector" . | fromYaml }}
{{- $env := include "bbq.env" . | fromYaml }}
{{- /* Kubernetes refuses a name that comes twice. */}}
{{- range .Values.extraEnv }}{{ $_ := unset $env .name }}{{ end }}
apiVersion: apps/v1
kind: StatefulSet
{{ include "bbq.metadata" (dict "root" .) }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ $nodes }}
  # With ordered startup, the first pod would wait for a majority that never starts.
  podManagementPolicy: Parallel
  # A ready node has caught up. This is time for clients to return to it before the next one stops.
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (dict) $selector .Values.podLabels .Values.commonLabels | toYaml | nindent 8 }}
      annotations:
        {{- include "bbq.podAnnotations" . | nindent 8 }}
    spec:
      serviceAccountName: {{ .Values.serviceAccount.name | default (ternary $name "default" .Values.serviceAccount.create) }}
      automountServiceAccountToken: {{ .Values.serviceAccount.automount }}
      # The variables injected for a Service named bbq-something could be mistaken for BBQ_ settings.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ ternary 1 .Values.terminationGracePeriodSeconds .Values.maintenance }}
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "affinity" "priorityClassName" "schedulerName" "runtimeClassName" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      topologySpreadConstraints:
        {{- $overMachines := dict "maxSkew" 1 "topologyKey" "kubernetes.io/hostname" "whenUnsatisfiable" "ScheduleAnyway" }}
        {{- range .Values.topologySpreadConstraints | default (list $overMachines) }}
        - {{ set (deepCopy .) "labelSelector" (.labelSelector | default (dict "matchLabels" $selector)) | toJson }}
        {{- end }}
      containers:
        - name: bbq
          image: &image "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- if .Values.maintenance }}
          command: [sleep, infinity]
          {{- else }}
          command:
            - sh
            - -c
            - |
              {{- if eq $nodes 1 }}
              # After `kubectl scale`, each further pod would be a separate server behind the same Service.
              test "$NODE" = {{ $name }}-0 || { echo "scale back to 1, and then upgrade with nodes=3" >&2; exit 1; }
              {{- end }}
              {{- if .Values.mesh }}
              # By default, Istio intercepts no IPv6 in a pod that has IPv4, so callers could get past the sidecar.
              case $POD_IP in *.*)
                {{- range $variable, $value := $env }}
                {{- if hasPrefix "[::]:" $value }}
                export {{ $variable }}={{ replace "[::]" "0.0.0.0" $value }}
                {{- end }}
                {{- end }}
              esac
              {{- end }}
              exec bbq serve
          {{- end }}
          workingDir: /data
          env: &env
            - name: NODE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            {{- if .Values.mesh }}
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            {{- end }}
            {{- range $variable, $value := $env }}
            - name: {{ $variable }}
              value: {{ quote $value }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            {{- range include "bbq.ports" . | fromJsonArray }}
            - name: {{ .name }}
              protocol: {{ .protocol }}
              containerPort: {{ .port }}
            {{- end }}
            - name: operations
              protocol: TCP
              containerPort: 6790
          {{- if not .Values.maintenance }}
          startupProbe:
            httpGet:
              path: /healthz
              port: operations
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet:
              path: /healthz
              port: operations
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: operations
            periodSeconds: 2
            timeoutSeconds: 2
          lifecycle:
            preStop:
              exec:
                # Wait until the Service stops routing new connections to this pod.
                command: [sleep, "5"]
          {{- end }}
          securityContext: &securityContext
            {{- toYaml .Values.securityContext | nindent 12 }}
          resources: &resources
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts: &volumeMounts
            - name: data
              mountPath: /data
            - name: config
              mountPath: /etc/bbq/config
              readOnly: true
            - name: secret
              mountPath: /etc/bbq/secret
              readOnly: true
            {{- if .Values.tls.existingSecret }}
            - name: tls
              mountPath: /etc/bbq/tls
              readOnly: true
            {{- end }}
            {{- if (.Values.podTokens).issuer }}
            - name: kubernetes
              mountPath: /etc/bbq/kubernetes
              readOnly: true
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      {{- if and (eq $nodes 1) (not .Values.maintenance) }}
      # A server with the cluster's secret and no peers refuses an empty volume, so its first start is without the
      # secret. Only a new pod runs this, and once there are three nodes, a new pod has peers instead.
      initContainers:
        - name: first-start
          image: *image
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - sh
            - -c
            - |
              has_data() { set -- bbq-data/journal/*; test -e "$1"; }
              if test "$NODE" != {{ $name }}-0 || has_data; then exit 0; fi
              unset BBQ_CLUSTER__SECRET_FILE
              bbq serve &
              while ! has_data && kill -0 $!; do sleep 1; done
              # The server completes its start before it acts on the signal.
              kill $!
              wait $!
          workingDir: /data
          env: *env
          securityContext: *securityContext
          resources: *resources
          volumeMounts: *volumeMounts
      {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ $name }}
        - name: secret
          secret:
            secretName: {{ .Values.existingSecret | default $name }}
            defaultMode: 0440
        {{- with .Values.tls.existingSecret }}
        - name: tls
          secret:
            secretName: {{ . }}
            defaultMode: 0440
        {{- end }}
        {{- if (.Values.podTokens).issuer }}
        # For fetching the cluster's public keys, which Kubernetes allows every service account.
        - name: kubernetes
          projected:
            defaultMode: 0440
            sources:
              - serviceAccountToken: { path: token }
              - configMap: { name: kube-root-ca.crt }
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
