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

{{- /* "true" if the nodes get a data key from any value. The chart can't see into the secrets of `environmentFrom`. */}}
{{- define "fleetline.hasDataKey" -}}
{{- range (include "fleetline.nodePod" . | fromYaml).containers }}{{ range .env -}}
{{- if and (eq .name "FLEETLINE_DATA_KEY") (or .value .valueFrom) }}true{{ end -}}
{{- end }}{{ end -}}
{{- end }}

{{- /* The arguments of `backup create`, in a JSON list. Fails if the job would refuse them at each run. */}}
{{- define "fleetline.createArgs" -}}
{{- $backup := .Values.backup -}}
{{- $args := concat (list "backup" "create") (include "fleetline.backupArgs" . | fromJsonArray) ($backup.extraArgs | default list) -}}
{{- if and $backup.unencrypted (not (has "--unencrypted" $args)) }}{{ $args = append $args "--unencrypted" }}{{ end -}}
{{- $isUnencrypted := has "--unencrypted" $args -}}
{{- $hasKey := false -}}
{{- range $args }}{{ if regexMatch "^--key(=|$)" . }}{{ $hasKey = true }}{{ end }}{{ end -}}
{{- if and $hasKey $isUnencrypted -}}
{{- fail "the backups have a key, but are also declared unencrypted: set backup.unencrypted=false, and keep --unencrypted out of backup.extraArgs" -}}
{{- end -}}
{{- if and (not $hasKey) (not $isUnencrypted) (include "fleetline.hasDataKey" .) -}}
{{- fail "the nodes have a data key, but anyone who can read the backups would get the hub's keys: set backup.keySecret (docs/deploy/kubernetes.md#schedule-backups), or backup.unencrypted=true" -}}
{{- end -}}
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
