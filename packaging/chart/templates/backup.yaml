{{- $backup := .Values.backup | default dict -}}
{{- if $backup.schedule -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "fleetline.jobName" (list . "backup") }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "fleetline.jobLabels" . | nindent 4 }}
spec:
  schedule: {{ quote $backup.schedule }}
  suspend: {{ include "fleetline.isStopped" . | default false }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        metadata: {{- include "fleetline.jobPodMetadata" . | nindent 10 }}
        spec:
          {{- include "fleetline.jobPod" (list . (print (include "fleetline.volumes" .) (include "fleetline.backupVolumes" .))) | nindent 10 }}
          # Old backups are pruned only after the new backup has succeeded.
          initContainers:
            {{- include "fleetline.contextContainer" . | nindent 12 }}
            - name: create
              args: {{ include "fleetline.createArgs" . }}
              {{- include "fleetline.backupContainer" . | nindent 14 }}
          containers:
            - name: prune
              args: [backup, prune, {{ include "fleetline.backupPlace" . | quote }}, "--keep={{ $backup.keep | default "30d" }}"]
              {{- include "fleetline.backupContainer" . | nindent 14 }}
{{- end }}
