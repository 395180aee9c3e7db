# Envoy beside an application: plain HTTP/2 in, HTTP/2 with TLS to BBQ. docs/operations/mesh.md explains the settings.
#
#   envoy -c http2.yaml
#
# Change the three lines marked YOURS. They fit `helm install bbq` in the same namespace.
static_resources:
  listeners:
    - name: bbq
      address: { socket_address: { address: 127.0.0.1, port_value: 6789 } }
      # Detects a vanished host. HTTP/2 pings would also drop a worker whose job blocks its event loop.
      tcp_keepalive: { keepalive_time: 3, keepalive_interval: 1, keepalive_probes: 7 }
      filter_chains:
        - filters:
            - name: http
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: bbq
                # At the default of 1,024, a client's subscriptions could leave no stream for its acks.
                http2_protocol_options: { max_concurrent_streams: 65536 }
                # A busy worker may not read its stream for as long as its job takes.
                stream_idle_timeout: 0s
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
                        # A call is retried only if it never reached BBQ. Otherwise a publish could be stored twice.
                        - match: { prefix: / }
                          route:
                            cluster: bbq
                            timeout: 0s
                            retry_policy:
                              retry_on: connect-failure,refused-stream,reset-before-request
                              num_retries: 3
                              # Prefer a node that this call has not tried.
                              retry_host_predicate:
                                - name: previous_hosts
                                  typed_config: { "@type": type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate }
                              host_selection_retry_max_attempts: 3
  clusters:
    - name: bbq
      type: STRICT_DNS
      connect_timeout: 1s
      load_assignment:
        cluster_name: bbq
        endpoints:
          - lb_endpoints:
              - endpoint: { address: { socket_address: { address: bbq-nodes, port_value: 6789 } } } # YOURS
      circuit_breakers:
        # BBQ limits each token's calls, and keeps room for acks. Envoy's default of 1,024 calls in all would let
        # subscriptions take that room. All calls to a stopped node are retried together.
        thresholds: [{ max_requests: 1000000, max_pending_requests: 1000000, max_retries: 1000000 }]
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
