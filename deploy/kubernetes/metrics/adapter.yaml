# For the configuration of prometheus-adapter, which gives the autoscalers the sum over all leaders.
externalRules:
  - seriesQuery: '{__name__=~"dsdp_(verifiers|drafters)_needed",job="dsdp"}'
    metricsQuery: sum(<<.Series>>{job="dsdp"})
    resources: {namespaced: false}
