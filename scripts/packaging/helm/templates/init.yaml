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
          command: [quorate]
          args:
            - init
            - {{ printf "--placement=%s-0.%s:2379" .Release.Name (include "quorate.domain" .) | quote }}
            - --timeout=600
          resources:
            requests: {cpu: 10m, memory: 128Mi}
            limits: {memory: 128Mi}
          volumeMounts:
            {{- include "quorate.tlsMount" . | nindent 12 }}
      volumes:
        {{- include "quorate.tlsVolume" (list . "") | nindent 8 }}
{{- end }}
