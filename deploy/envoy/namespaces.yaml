# Envoy beside an application, in front of two BBQ clusters: the namespace `shop` goes to `second`, and everything
# else to `default`. docs/operations/scaling.md explains the routing, and docs/operations/mesh.md the settings shared with http2.yaml.
#
#   envoy -c namespaces.yaml
#
# Change the lines marked YOURS. They fit `helm install bbq` and `helm install bbq-second` beside this Envoy.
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
                # A client has one connection for all clusters. Calls that wait for a hung cluster must not use up its
                # streams or its flow-control window.
                http2_protocol_options:
                  # More than the circuit breakers admit for one cluster.
                  max_concurrent_streams: 16384
                  # The connection's window has room for a full window of each stream.
                  initial_stream_window_size: 131071
                  initial_connection_window_size: 2147483647
                # A busy worker may not read its stream for as long as its job takes.
                stream_idle_timeout: 0s
                http_filters:
                  - name: router
                    typed_config: { "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router }
                route_config:
                  # Clients would take one cluster's nodes or leader for those of all, and bypass Envoy or leave it.
                  response_headers_to_remove: [bbq-nodes, bbq-leader]
                  # BBQ checks the header only if there is one. With an empty one, a call for `shop/mails` fails with
                  # NAMESPACE_MISMATCH if its client sent none, instead of creating that queue in the wrong cluster.
                  request_headers_to_add:
                    - { header: { key: bbq-namespace, value: "" }, keep_empty_value: true, append_action: ADD_IF_ABSENT }
                  virtual_hosts:
                    - name: bbq
                      domains: ["*"]
                      # Keeps a request of `limits.request_bytes` for a retry. The default is the stream's window.
                      request_body_buffer_limit: 17000000
                      routes:
                        # A client tests its connection, which must not depend on one cluster. Any response will do.
                        - match: { prefix: /, headers: [{ name: bbq-probe, present_match: true }] }
                          direct_response: { status: 204 }
                        # A call is retried only if it never reached BBQ. Otherwise a publish could be stored twice.
                        # Consumers have a priority, and thereby circuit breakers, of their own. So they cannot crowd out acks.
                        - match:
                            safe_regex: &consumers { regex: '/bbq\.v1\.QueueService/(Subscribe|Receive)' }
                            headers: &shop [{ name: bbq-namespace, string_match: { exact: shop } }] # YOURS
                          route:
                            cluster: second
                            priority: HIGH
                            timeout: 0s
                            retry_policy: &retry_unsent
                              retry_on: connect-failure,refused-stream,reset-before-request
                              num_retries: 3
                              # Prefer a node that this call has not tried.
                              retry_host_predicate:
                                - name: previous_hosts
                                  typed_config: { "@type": type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate }
                              host_selection_retry_max_attempts: 3
                        - match: { prefix: /, headers: *shop }
                          route: { cluster: second, timeout: 0s, retry_policy: *retry_unsent }
                        # Give each further namespace two such routes here. The first match wins.
                        - match: { safe_regex: *consumers }
                          route: { cluster: default, priority: HIGH, timeout: 0s, retry_policy: *retry_unsent }
                        - match: { prefix: / }
                          route: { cluster: default, timeout: 0s, retry_policy: *retry_unsent }
  clusters:
    - name: default
      type: STRICT_DNS
      connect_timeout: 1s
      load_assignment:
        cluster_name: default
        endpoints:
          - lb_endpoints:
              - endpoint: { address: { socket_address: { address: bbq-nodes, port_value: 6789 } } } # YOURS
      # Each cluster counts for itself. Further calls fail at once with UNAVAILABLE, and clients retry them.
      circuit_breakers: &circuit_breakers
        thresholds:
          - { priority: DEFAULT, max_requests: 4096, max_pending_requests: 1024, max_retries: 256 }
          - { priority: HIGH, max_requests: 4096, max_pending_requests: 1024, max_retries: 256 }
      outlier_detection: &outlier_detection
        # The default of 10 % never ejects one of three nodes.
        max_ejection_percent: 34
        # A restarted node should be back before the next one stops.
        interval: 1s
        base_ejection_time: 5s
        max_ejection_time: 10s
      typed_extension_protocol_options: &http2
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
    - name: second
      type: STRICT_DNS
      connect_timeout: 1s
      load_assignment:
        cluster_name: second
        endpoints:
          - lb_endpoints:
              - endpoint: { address: { socket_address: { address: bbq-second-nodes, port_value: 6789 } } } # YOURS
      circuit_breakers: *circuit_breakers
      outlier_detection: *outlier_detection
      typed_extension_protocol_options: *http2
      transport_socket:
        name: envoy.transport_sockets.tls
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
          sni: bbq-second # YOURS
          auto_sni_san_validation: true
          common_tls_context:
            alpn_protocols: [h2]
            # Each cluster has a CA of its own.
            validation_context: { trusted_ca: { filename: /etc/bbq/second-ca.pem } } # YOURS
