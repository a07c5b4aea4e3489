{{- /* This is not a hook: `helm install --wait` runs those only after the pods are ready. */}}
{{- /* An upgrade replaces a job that has not succeeded, such as one with a mistyped image. */}}
{{- $isDue := .Release.IsInstall }}
{{- $name := printf "%s-init-" .Release.Name }}
{{- range (lookup "batch/v1" "Job" .Release.Namespace "").items }}
{{- if and (regexMatch (printf "^%s[0-9]+$" $name) .metadata.name) (not (dig "status" "succeeded" 0 .)) }}
{{- $isDue = true }}
{{- end }}
{{- end }}
{{- if and .Values.init $isDue }}
{{- /* Without pods, the job waits for three, so that it cannot act on a part of a later number. */}}
{{- $count := .Values.nodes | int | default 3 | min 3 | int }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}{{ .Release.Revision }}
  labels: {{ include "quorate.labels" (list . "init") }}
spec:
  template:
    metadata:
      labels: {{ include "quorate.labels" (list . "init") }}
    spec:
      {{- include "quorate.pod" . | nindent 6 }}
      restartPolicy: OnFailure
      containers:
        - name: init
          {{- include "quorate.container" . | nindent 10 }}
          command: [sh, -c, {{ .Files.Get "files/init.sh" | toJson }}, init.sh]
          args:
            {{- range $index := until $count }}
            - {{ printf "%s-%d.%s" $.Release.Name $index (include "quorate.domain" $) | quote }}
            {{- end }}
          {{- /* Any request could take the room of a pod that the job waits for. A LimitRange
          may refuse zero, but then fills in what is omitted. A quota refuses what stays omitted. */}}
          {{- if .Values.initResources }}
          resources: {{ toJson .Values.initResources }}
          {{- else if (lookup "v1" "ResourceQuota" .Release.Namespace "").items }}
          {{- $requests := dict "cpu" "0" "memory" "0" }}
          {{- range (lookup "v1" "LimitRange" .Release.Namespace "").items }}
          {{- range .spec.limits }}
          {{- range $resource, $_ := .defaultRequest }}
          {{- $requests = omit $requests $resource }}
          {{- end }}
          {{- end }}
          {{- end }}
          resources:
            requests: {{ toJson $requests }}
            {{- if $requests.memory }}
            limits: {memory: 128Mi}
            {{- end }}
          {{- end }}
          volumeMounts:
            {{- include "quorate.tlsMount" . | nindent 12 }}
      volumes:
        {{- include "quorate.tlsVolume" (list . "") | nindent 8 }}
{{- end }}
