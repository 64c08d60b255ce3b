{{- /* The backup location and its key, for the jobs that back up and restore. */}}

{{- define "fleetline.backupPlace" -}}
{{- $backup := .Values.backup | default dict -}}
{{- if eq (empty $backup.url) (empty $backup.claim) }}{{ fail "backups and restores need one location: set either backup.url or backup.claim" }}{{ end -}}
{{- /* The job can restrict access to a directory of its own, but not to the volume's root. */ -}}
{{- $backup.url | default "/backups/hub" }}
{{- end }}

{{- /* The location and the key as command-line arguments, in a JSON list. */}}
{{- define "fleetline.backupArgs" -}}
{{- $args := list (include "fleetline.backupPlace" .) -}}
{{- if .Values.backup.keySecret }}{{ $args = append $args "--key=/run/secrets/backup-key/backup.key" }}{{ end -}}
{{- toJson $args }}
{{- end }}

{{- define "fleetline.backupMounts" -}}
{{- if .Values.backup.claim }}
- { name: backups, mountPath: /backups }
{{- end }}
{{- if .Values.backup.keySecret }}
- { name: backup-key, mountPath: /run/secrets/backup-key, readOnly: true }
{{- end }}
{{- end }}

{{- define "fleetline.backupVolumes" -}}
{{- with .Values.backup.claim }}
- { name: backups, persistentVolumeClaim: { claimName: {{ quote . }} } }
{{- end }}
{{- with .Values.backup.keySecret }}
{{ include "fleetline.secretVolume" (list "backup-key" .) }}
{{- end }}
{{- end }}

{{- define "fleetline.backupContainer" -}}
{{ include "fleetline.adminContainer" (list . .Values.environmentFrom .Values.backup.environmentFrom) }}
{{- include "fleetline.backupMounts" . | indent 2 }}
{{- end }}
