# What all pods have in common. kustomize lays it over the leaders, the verifiers and the drafters.
apiVersion: apps/v1
kind: Deployment
metadata: {name: any}
spec:
  template:
    spec:
      # Keep this above the drain's --timeout below.
      terminationGracePeriodSeconds: 615
      automountServiceAccountToken: false
      # The services' names would become variables that begin with DSDP_, like the program's own.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        # Otherwise each mount makes all files readable by the group, and a node refuses a key that others can read.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: node
          image: dsdp
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          ports:
            - {name: link, containerPort: 7171}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
          # The port opens when the node has joined and its model is fetched and loaded. That may take half an hour.
          startupProbe: {tcpSocket: {port: link}, periodSeconds: 2, failureThreshold: 900}
          # The kernel would accept a mere connection for a node that hangs, so the node has to answer.
          livenessProbe:
            httpGet: {port: link, path: /dsdp/alive}
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 15  # A hung node cannot drain.
          # The signal alone would cut off what nobody can take over: a leader's answers, the last verifier's sessions.
          lifecycle: {preStop: {exec: {command: [dsdp, drain, --timeout, "600"]}}}
      volumes:
        - {name: tmp, emptyDir: {}}
