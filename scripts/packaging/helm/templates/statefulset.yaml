{{- if not (regexMatch "^[0-9]+$" (toString .Values.nodes)) }}
{{- fail "nodes must be a whole number" }}
{{- end }}
{{- /* A StatefulSet replaces its last pod even if another is unready, which can cost the quorum. */}}
{{- $podValues := omit .Values "nodes" "init" "initResources" "backup" "allowUnready" | toJson | sha256sum }}
{{- $revision := printf "%s-%s" .Chart.Version $podValues }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $ready := dig "status" "readyReplicas" 0 . | int }}
{{- $restarts := ne $revision (dig "metadata" "annotations" "quorate/pod-revision" "" .) }}
{{- if and $restarts (gt $ready 0) (lt $ready (int .spec.replicas)) (not $.Values.allowUnready) }}
{{- fail (printf "only %d of %d pods are ready, so restarting another may stop all writes; wait, roll back, or set allowUnready=true" $ready (int .spec.replicas)) }}
{{- end }}
{{- end }}
{{- /* A template takes any text for true, even "false". */}}
{{- $isEncrypted := .Values.storage.encryptedByProvider | default false }}
{{- if not (kindIs "bool" $isEncrypted) }}
{{- fail "storage.encryptedByProvider must be true or false, without quotes" }}
{{- end }}
{{- $labels := include "quorate.labels" (list . "node") }}
{{- $scheme := ternary "HTTPS" "HTTP" .Values.tls.enabled -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ quote .Release.Name }}
  labels: {{ $labels }}
  annotations: {quorate/pod-revision: {{ quote $revision }}}
spec:
  serviceName: {{ quote .Release.Name }}
  replicas: {{ .Values.nodes }}
  # After a full stop, no pod is ready until a majority runs.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "quorate.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: 60
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ quote .Values.zoneSpreading }}
          labelSelector:
            matchLabels: {{ $labels }}
      {{- if .Values.onePodPerMachine }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{ $labels }}
      {{- end }}
      containers:
        - name: quorate
          {{- include "quorate.container" . | nindent 10 }}
            - {name: HOME, value: /var/lib/quorate}
            {{- if not .Values.tls.enabled }}
            # An image of 0.1.8 would reject the flag.
            - {name: QUORATE_INSECURE, value: "true"}
            {{- end }}
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          workingDir: /var/lib/quorate
          # The shell omits the label if Kubernetes does not tell the pod its zone. The last of two
          # equal flags counts, so `extraArgs` can override each one.
          command:
            - sh
            - -ec
            - |
              {{- if $isEncrypted }}
              # This is the top of the claimed volume, wherever `extraArgs` put the data.
              [ -e /var/lib/quorate/ENCRYPTED ] || touch /var/lib/quorate/ENCRYPTED
              {{- end }}
              verb=$1; shift; exec quorate "$verb" ${ZONE:+"--labels=zone=$ZONE"} "$@"
            - sh
          args:
            - start
            - --data=/var/lib/quorate/node
            - {{ printf "--advertise=$(POD).%s" (include "quorate.domain" .) | quote }}
            - {{ printf "--join=%s" (include "quorate.seeds" .) | quote }}
            - "--status-address=[::]"
            {{- if (.Values.gateway).enabled }}
            - "--etcd-listen=[::]:22379"
            {{- end }}
            {{- if $isEncrypted }}
            - --require-encryption
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          ports:
            - {name: node, containerPort: 2379}
            - {name: console, containerPort: 2380}
            - {name: store, containerPort: 2381}
            - {name: status, containerPort: 2382}
            {{- if (.Values.gateway).enabled }}
            - {name: etcd, containerPort: 22379}
            {{- end }}
          # Allows half an hour for replaying the write-ahead log.
          startupProbe:
            httpGet: {path: /live, port: status, scheme: {{ $scheme }}}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 1800
          livenessProbe:
            httpGet: {path: /live, port: status, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Two successes span a report interval of the stores.
          readinessProbe:
            httpGet: {path: /ready, port: status, scheme: {{ $scheme }}}
            periodSeconds: 1
            timeoutSeconds: 5
            successThreshold: 2
            failureThreshold: 3
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorate}
            {{- include "quorate.tlsMount" . | nindent 12 }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- include "quorate.tlsVolume" (list . "") | nindent 8 }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.storage.size }}}
