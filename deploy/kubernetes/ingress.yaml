# The way in for machines outside: `--peer wss://HOST`. The WebSocket carries the protocol's own TLS, so the ingress
# controller reads nothing. It leads to the first leader, since joins come the same way.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: dsdp}
spec:
  tls: [{hosts: [dsdp.example.com], secretName: dsdp-ingress-tls}]
  rules:
    - host: dsdp.example.com
      http:
        paths:
          - path: /dsdp/link
            pathType: Exact
            backend: {service: {name: dsdp-authority, port: {name: link}}}
