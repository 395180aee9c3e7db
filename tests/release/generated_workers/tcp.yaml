# Envoy as a TCP balancer. It has no health checks, and tries another node if one refuses the connection.
static_resources:
  listeners:
    - address: { socket_address: { address: 127.0.0.1, port_value: 6789 } }
      filter_chains:
        - filters:
            - name: tcp
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
                stat_prefix: bbq
                cluster: bbq
                max_connect_attempts: 10
  clusters:
    - name: bbq
      circuit_breakers: { thresholds: [{ max_retries: 1024 }] }
      load_assignment:
        cluster_name: bbq
        endpoints:
          - lb_endpoints:
              - endpoint: { address: { socket_address: { address: bbq-nodes, port_value: 6789 } } }
