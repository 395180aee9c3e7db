# Envoy beside an application: plain HTTP/2 in, HTTP/2 with TLS to BBQ. docs/operations/mesh.md explains the settings.
#
#   envoy -c http2.yaml
#
# Change the three lines marked YOURS. They fit `helm install bbq` in the same namespace.
static_resources:
  listeners:
    - name: bbq
      address: { socket_address: { address: 127.0.0.1, port_value: 6789 } }
      filter_chains:
        - filters:
            - name: http
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: bbq
                http2_protocol_options:
                  # Otherwise a frozen or vanished worker keeps its message for up to 30 minutes.
                  connection_keepalive: { interval: 10s, timeout: 30s }
                http_filters:
                  - name: router
                    typed_config: { "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router }
                route_config:
                  # If you add TLS to the listener, clients would use these addresses and bypass Envoy.
                  response_headers_to_remove: [bbq-nodes]
                  virtual_hosts:
                    - name: bbq
                      domains: ["*"]
                      routes:
                        # These are safe to retry. Remove Publish and Transact if one of your clients sends
                        # no `producer_id`.
                        - match: { grpc: {}, safe_regex: { regex: '/bbq\.v1\.QueueService/(Publish|Transact|Ack|Nack|Extend|Heartbeat)' } }
                          route:
                            cluster: bbq
                            timeout: 0s
                            retry_policy:
                              retry_on: connect-failure,refused-stream,reset,unavailable
                              per_try_timeout: 5s
                              num_retries: 2
                        # Other calls are retried only if they never reached BBQ.
                        - match: { prefix: / }
                          route:
                            cluster: bbq
                            timeout: 0s
                            retry_policy:
                              retry_on: connect-failure,refused-stream
                              num_retries: 2
  clusters:
    - name: bbq
      type: STRICT_DNS
      connect_timeout: 1s
      load_assignment:
        cluster_name: bbq
        endpoints:
          - lb_endpoints:
              - endpoint: { address: { socket_address: { address: bbq-nodes, port_value: 6789 } } } # YOURS
      outlier_detection:
        # The default of 10 % never ejects one of three nodes.
        max_ejection_percent: 34
        # A restarted node should be back before the next one stops.
        interval: 1s
        base_ejection_time: 5s
        max_ejection_time: 10s
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config:
            http2_protocol_options:
              # The server accepts this many consumers on one connection.
              max_concurrent_streams: 1000
              # Otherwise a subscription waits for minutes on a node that has vanished.
              connection_keepalive: { interval: 5s, timeout: 5s }
      transport_socket:
        name: envoy.transport_sockets.tls
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
          sni: bbq # YOURS: a name in the server's certificate
          auto_sni_san_validation: true
          common_tls_context:
            alpn_protocols: [h2]
            validation_context: { trusted_ca: { filename: /etc/bbq/ca.pem } } # YOURS
