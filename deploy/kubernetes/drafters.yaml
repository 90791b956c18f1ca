# Drafters, as many as the load needs. Each joins when it starts, and its identity ends with its pod.
apiVersion: apps/v1
kind: Deployment
metadata: {name: dsdp-drafter}
spec:
  selector: {matchLabels: {app: dsdp-drafter}}
  template:
    metadata: {labels: {app: dsdp-drafter}}
    spec:
      containers:
        - name: node
          args:
            - serve
            - --roles=drafter
            - --model=$(MODEL)
            - --draft-model=$(DRAFT_MODEL)
            - --port=7171
            - --no-mdns
            - --peer=dns:dsdp-leaders:7171
          envFrom: [{configMapRef: {name: dsdp-models}}]
          env:
            - {name: DSDP_TOKEN, valueFrom: {secretKeyRef: {name: dsdp-drafter-token, key: token}}}
          # The node takes the number of its threads and the size of its KV cache from these limits.
          resources: {limits: {cpu: "2", memory: 2Gi}}
      volumes:
        - {name: data, emptyDir: {}}
---
apiVersion: v1
kind: Service
metadata: {name: dsdp-drafters}
spec:
  clusterIP: None
  selector: {app: dsdp-drafter}
  ports: [{name: link, port: 7171}]
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: dsdp-drafter}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: dsdp-drafter}
  minReplicas: 1
  maxReplicas: 8
  metrics:
    # The metric counts drafters, so each pod stands for 1 of it. It comes by way of metrics/.
    - type: External
      external:
        metric: {name: dsdp_drafters_needed}
        target: {type: AverageValue, averageValue: "1"}
