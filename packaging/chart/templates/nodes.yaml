{{- $name := include "fleetline.name" . -}}
{{- $hubName := .Values.hubName | default (printf "%s.%s.svc" $name .Release.Namespace) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "fleetline.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.nodes }}
  # All together: the cluster is begun when all seeds are there. Updates still take one after the other.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "fleetline.chosen" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "fleetline.labels" . | nindent 8 }}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "4480"
    spec:
      # stop_spread and half a minute.
      terminationGracePeriodSeconds: 45
      securityContext:
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        # Port 443 without being root.
        sysctls: [{ name: net.ipv4.ip_unprivileged_port_start, value: "0" }]
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: {{ .Values.spreadOver }}
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "fleetline.chosen" . | nindent 14 }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: fleetline
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          env:
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - { name: FLEETLINE_ADVERTISE, value: "$(POD).{{ $name }}-nodes.{{ .Release.Namespace }}.svc" }
            - { name: FLEETLINE_HUB_NAME, value: {{ $hubName | quote }} }
            - { name: FLEETLINE_SEEDS, value: {{ include "fleetline.seeds" . | quote }} }
            - { name: FLEETLINE_CLUSTER_KEY, value: /run/secrets/fleetline/cluster.key }
            # The machine's own agents: probes and metrics come from outside of the pod here.
            - { name: FLEETLINE_OPS_LISTEN, value: "0.0.0.0:4480" }
            {{- $options := .Values.options | default dict }}
            {{- if and .Values.service.ports.kafka (not (hasKey $options "kafka_single_address")) (not (hasKey $options "kafka_advertise")) }}
            # Kafka clients outside Kubernetes can't reach the pods, so they must see the service as the only broker.
            - { name: FLEETLINE_KAFKA_SINGLE_ADDRESS, value: "true" }
            - { name: FLEETLINE_KAFKA_ADVERTISE, value: "{{ $hubName }}:{{ .Values.service.ports.kafka }}" }
            {{- end }}
            {{- range $option, $value := .Values.options }}
            - { name: FLEETLINE_{{ $option | upper }}, value: {{ $value | quote }} }
            {{- end }}
          {{- with .Values.environmentFrom }}
          envFrom:
            {{- range . }}
            - secretRef: { name: {{ . }} }
            {{- end }}
          {{- end }}
          ports:
            - { name: mqtt, containerPort: 8883 }
            - { name: https, containerPort: 443 }
            - { name: amqp, containerPort: 5671 }
            - { name: kafka, containerPort: 9093 }
            - { name: clients, containerPort: 4433, protocol: UDP }
            - { name: peers, containerPort: 4434 }
            - { name: ops, containerPort: 4480 }
          # Updates go on to the next node when this one's replicas have caught up.
          readinessProbe:
            httpGet: { path: /readyz, port: ops }
            periodSeconds: 2
            failureThreshold: 2
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/fleetline }
            - { name: key, mountPath: /run/secrets/fleetline, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: key
          secret: { secretName: {{ .Values.keySecret }}, defaultMode: 0440 }
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources: { requests: { storage: {{ .Values.storage.size }} } }
---
# Machines are emptied one after the other.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "fleetline.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "fleetline.chosen" . | nindent 6 }}
