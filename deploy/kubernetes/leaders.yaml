# Three leaders, which are the voters too. Each keeps its identity and its votes on a volume.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: dsdp-leader}
spec:
  replicas: 3
  serviceName: dsdp-leaders
  # No leader is ready before there is a verifier, so none may wait for another.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: dsdp-leader}}
  template:
    metadata: {labels: {app: dsdp-leader}}
    spec:
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: dsdp-leader}}
      containers:
        - name: node
          # The first leader holds the authority and needs no token. It begins a cluster only while there are no
          # tokens: after the loss of its volume, a second cluster would split the leaders behind one service.
          command:
            - sh
            - -ec
            - |
              if [ "$POD" = dsdp-leader-0 ]; then
                if [ ! -d "$DSDP_HOME/cluster" ]; then
                  [ -z "$DSDP_TOKEN" ] || { echo "This volume has lost the authority: see docs/guides/kubernetes.md."; exit 1; }
                  dsdp init
                fi
                unset DSDP_TOKEN
              fi
              exec dsdp "$@"
            - sh
          args:
            - serve
            - --roles=leader
            - --port=7171
            - --http=0.0.0.0:7180
            # The page's own key would be in the log, and whoever has it can let machines in.
            - --unattended
            - --no-mdns
            - --peer=dns:dsdp-leaders:7171
            # These dial the leaders too, but name servers keep the old address of a restarted leader for a while.
            - --peer=dns:dsdp-verifiers:7171
            - --peer=dns:dsdp-drafters:7171
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: DSDP_API_KEY, valueFrom: {secretKeyRef: {name: dsdp-api-key, key: key}}}
            # Optional, because the first leader has to run before it can make the token.
            - {name: DSDP_TOKEN, valueFrom: {secretKeyRef: {name: dsdp-leader-token, key: token, optional: true}}}
          ports:
            - {name: http, containerPort: 7180}
          # Ready while it reaches a verifier.
          readinessProbe: {httpGet: {port: http, path: /health}, periodSeconds: 5, timeoutSeconds: 5}
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {memory: 2Gi}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 2Gi}}
---
# The addresses of all leaders, ready or not: a leader gets ready by a verifier that finds it here.
apiVersion: v1
kind: Service
metadata: {name: dsdp-leaders}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: dsdp-leader}
  ports: [{name: link, port: 7171}]
---
# The first leader alone, which lets machines in. The first verifier joins before any leader is ready.
apiVersion: v1
kind: Service
metadata: {name: dsdp-authority}
spec:
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: dsdp-leader-0}
  ports: [{name: link, port: 7171}]
---
# The API and the page, at any leader that can answer.
apiVersion: v1
kind: Service
metadata: {name: dsdp-api}
spec:
  selector: {app: dsdp-leader}
  ports: [{name: http, port: 7180}]
---
# Two of three voters have to stay.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: dsdp-leader}
spec:
  maxUnavailable: 1
  # Without a verifier no leader is ready, and that must not keep a machine from being drained.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: {matchLabels: {app: dsdp-leader}}
