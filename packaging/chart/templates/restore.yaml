{{- /* A restore or a recovery: one job on one node's volume, while all nodes are stopped. No template deletes a volume. */ -}}
{{- $name := include "fleetline.name" . -}}
{{- $restores := not (empty (.Values.restore).enabled) -}}
{{- $recovers := (.Values.recover).enabled -}}
{{- $isRunning := ne (include "fleetline.installedReplicas" .) "0" -}}
{{- if or $restores $recovers -}}
{{- if and $restores $recovers }}{{ fail "set either restore.enabled or recover.enabled, not both" }}{{ end -}}
{{- $task := ternary "restore" "recover" $restores -}}
{{- $number := ternary 0 (int (.Values.recover).pod) $restores -}}
{{- $pod := printf "%s-%d" $name $number -}}
{{- $claim := print "data-" $pod -}}
{{- $claims := include "fleetline.installedClaims" . | fromJsonArray -}}
{{- if and $recovers (gt (max .Values.nodes (include "fleetline.installedNodes" .)) 3) -}}
{{- fail "with more than three nodes, one volume may lack partitions, and the recovery job would leave them empty: keep all surviving volumes and follow docs/operate/backup.md#failures-and-recovery, or restore a backup" -}}
{{- end -}}
{{- if ge $number (int .Values.nodes) }}{{ fail (printf "%s needs pod %d: raise nodes" $task $number) }}{{ end -}}
{{- if $isRunning }}{{ fail (printf "%s needs stopped nodes: first upgrade with stopped=true" $task) }}{{ end -}}
{{- if and $recovers (include "fleetline.isOnline" .) (not (has $claim $claims)) -}}
{{- fail (printf "the claim %s doesn't exist: set recover.pod to the pod whose volume survived" $claim) -}}
{{- end -}}
{{- with without $claims $claim -}}
{{- fail (printf "%s needs the other nodes to start empty, or they would continue as the old cluster: these claims still exist: %s" $task (join " " .)) -}}
{{- end -}}
{{- $args := concat (list "recover" "--yes") ((.Values.recover).extraArgs | default list) -}}
{{- $mounts := include "fleetline.nodeMounts" . -}}
{{- $volumes := printf "- { name: data, persistentVolumeClaim: { claimName: %s } }\n%s" $claim (include "fleetline.nodeVolumes" .) -}}
{{- if $restores -}}
{{- $args = concat (list "restore") (include "fleetline.backupArgs" . | fromJsonArray) (.Values.restore.extraArgs | default list) -}}
{{- $mounts = print $mounts (include "fleetline.backupMounts" .) -}}
{{- $volumes = print $volumes (include "fleetline.backupVolumes" .) -}}
{{- end -}}
apiVersion: batch/v1
kind: Job
metadata:
  # A job can't be changed, so other values get another job.
  name: {{ include "fleetline.jobName" (list . $task) }}-{{ list .Chart.Version .Values | toJson | sha256sum | trunc 8 }}
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- include "fleetline.jobLabels" . | nindent 4 }}
    app.kubernetes.io/component: {{ $task }}
spec:
  backoffLimit: 0
  template:
    metadata: {{- include "fleetline.jobPodMetadata" . | fromYaml | merge (dict "labels" (dict "app.kubernetes.io/component" $task)) | toYaml | nindent 6 }}
    spec:
      {{- include "fleetline.jobPod" (list . $volumes) | nindent 6 }}
      containers:
        - name: {{ $task }}
          {{- include "fleetline.container" (list . .Values.environmentFrom (.Values.backup).environmentFrom) | nindent 10 }}
          args: {{ toJson $args }}
          env:
            - { name: POD, value: {{ $pod }} }
            {{- include "fleetline.nodeEnv" . | nindent 12 }}
          resources: {{ include "fleetline.resources" .Values.resources }}
          volumeMounts: {{- $mounts | nindent 12 }}
{{- if and $restores (not $claims) }}
---
# The StatefulSet uses this claim later, so it must stay when the restore is disabled.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "fleetline.chosen" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    argocd.argoproj.io/compare-options: IgnoreExtraneous
spec: {{- include "fleetline.claim" . | nindent 2 }}
{{- end }}
{{- else if and .Release.IsUpgrade (not $isRunning) (not (include "fleetline.isStopped" .)) -}}
{{- /* After a failed restore, the nodes would create a new, empty hub and look healthy. */ -}}
{{- $prefix := include "fleetline.jobName" (list . "restore-") -}}
{{- range (lookup "batch/v1" "Job" .Release.Namespace "").items -}}
{{- if and (hasPrefix $prefix .metadata.name) (not (.status).succeeded) -}}
{{- fail (printf "the job %s has not succeeded: read its log, and delete the job if you want to start the nodes anyway" .metadata.name) -}}
{{- end -}}
{{- end -}}
{{- end }}
