# For the configuration of your Prometheus. It asks each leader, since each counts only the sessions that it leads.
scrape_configs:
  - job_name: dsdp
    scrape_interval: 15s
    dns_sd_configs: [{names: [dsdp-leaders.dsdp.svc.cluster.local], type: A, port: 7180}]
    # /metrics needs the API key: mount a copy of the secret dsdp-api-key at /etc/dsdp.
    authorization: {credentials_file: /etc/dsdp/key}
