{{- $name := include "bbq.name" . }}
{{- $isCluster := gt (int .Values.nodes) 1 }}
{{- $image := printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "bbq.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.nodes }}
  # With ordered startup, the first pod would wait for a majority that never starts.
  podManagementPolicy: Parallel
  # Time for a restarted node to catch up before the next one stops.
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "bbq.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "bbq.selector" . | nindent 8 }}
      annotations:
        # Without the quotas, which the server reloads.
        checksum/config: {{ list .Values.config (.Files.Glob "files/*").AsConfig | join "\n" | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      # The variables injected for a Service named bbq-something could be mistaken for BBQ_ settings.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Otherwise each start would make the private keys group-readable and group-writable.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if $isCluster }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: {{ .Values.whenUnsatisfiable }}
          labelSelector:
            matchLabels:
              {{- include "bbq.selector" . | nindent 14 }}
      initContainers:
        - name: restore-identity
          image: {{ $image | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [sh, /etc/bbq/restore-identity.sh, "/etc/bbq-identities/$(NODE)"]
          workingDir: /data
          env:
            - name: NODE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          {{- with .Values.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            - name: data
              mountPath: /data
            - name: config
              mountPath: /etc/bbq
              readOnly: true
            - name: identities
              mountPath: /etc/bbq-identities
              readOnly: true
      {{- end }}
      containers:
        - name: bbq
          image: {{ $image | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- if $isCluster }}
          command: [sh, /etc/bbq/start.sh]
          {{- else }}
          command: [bbq, serve]
          {{- end }}
          workingDir: /data
          env:
            - name: NODE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: BBQ_CONFIG
              value: /etc/bbq/bbq.toml
            - name: BBQ_LISTEN
              value: 0.0.0.0:6789
            - name: BBQ_OPERATIONS_LISTEN
              value: 0.0.0.0:6790
            - name: BBQ_ADVERTISE
              value: $(NODE).{{ include "bbq.domain" . }}:6789
            - name: BBQ_TLS__NAMES
              value: {{ include "bbq.names" . | squote }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: http3
              protocol: UDP
              containerPort: 6789
            - name: http2
              protocol: TCP
              containerPort: 6789
            - name: operations
              protocol: TCP
              containerPort: 6790
          # Ten minutes, because a node may have to wait for deploy/helm/setup.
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
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          {{- with .Values.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            - name: data
              mountPath: /data
            - name: config
              mountPath: /etc/bbq
              readOnly: true
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ $name }}
        {{- if $isCluster }}
        - name: identities
          secret:
            secretName: {{ $name }}-identities
            # deploy/helm/setup creates the Secret once the nodes have joined.
            optional: true
            defaultMode: 0440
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
