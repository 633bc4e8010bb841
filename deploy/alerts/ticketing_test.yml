# Run with `make alert-rules`.
rule_files: [ticketing.yml]
evaluation_interval: 5s
tests:
  - name: a healthy cluster with one leader change
    interval: 5s
    input_series:
      - { series: 'up{job="ticketing", instance="a"}', values: "1x240" }
      - { series: 'up{job="ticketing", instance="b"}', values: "1x240" }
      - { series: 'ticketing_leading{job="ticketing", instance="a"}', values: "1x120 0x120" }
      - { series: 'ticketing_leading{job="ticketing", instance="b"}', values: "0x120 1x120" }
      - { series: 'ticketing_leader_changes_total{job="ticketing", instance="a"}', values: "1x120 2x120" }
      # A restart of slot 1 takes 15 s.
      - { series: 'ticketing_leader_known{job="ticketing", instance="a"}', values: "1x240" }
      - { series: 'ticketing_member_unhealthy{job="ticketing", instance="a", slot="1", reason="unreachable"}', values: "0x129 1x2 0x107" }
      - { series: 'ticketing_unhealthy{job="ticketing", instance="b", reason="lagging"}', values: "0x131 1 0x107" }
      - { series: 'ticketing_refusals_total{job="ticketing", instance="a", reason="key_held"}', values: "0+50x240" }
      - { series: 'ticketing_grants_rejected_total{job="ticketing", instance="a"}', values: "0x240" }
      - { series: 'ticketing_expired_total{job="ticketing", instance="a"}', values: "0+1x240" }
      - { series: 'ticketing_replies_total{job="ticketing", instance="a", kind="acquired"}', values: "0+5000x240" }
      - { series: 'ticketing_release_seconds_bucket{job="ticketing", instance="a", le="0.001024"}', values: "0+5000x240" }
      - { series: 'ticketing_release_seconds_bucket{job="ticketing", instance="a", le="+Inf"}', values: "0+5000x240" }
    alert_rule_test:
      - { eval_time: 11m, alertname: TicketingNoLeader }
      - { eval_time: 11m, alertname: TicketingNodeDown }
      - { eval_time: 11m, alertname: TicketingRedundancyLost }
      - { eval_time: 11m, alertname: TicketingNodeUnhealthy }
      - { eval_time: 11m, alertname: TicketingOverloaded }
      - { eval_time: 11m, alertname: TicketingConnectionsRejected }
      - { eval_time: 11m, alertname: TicketingFrequentLeaderChanges }
      - { eval_time: 11m, alertname: TicketingGrantRejected }
      - { eval_time: 18m, alertname: TicketingLeasesExpiring }
      - { eval_time: 18m, alertname: TicketingSlowReleases }

  - name: a certificate runs out after a failed reload
    interval: 1m
    input_series:
      - { series: 'ticketing_certificate_expiry_time_seconds{instance="a", certificate="peer"}', values: "173000x10" }
      - { series: 'ticketing_certificate_expiry_time_seconds{instance="a", certificate="peer_ca"}', values: "2600000x10" }
      - { series: 'ticketing_config_reload_failed{instance="a"}', values: "0 0 1x8" }
    alert_rule_test:
      - { eval_time: 1m, alertname: TicketingCertificateExpiryImminent }
      - { eval_time: 1m, alertname: TicketingConfigReloadFailed }
      - eval_time: 1m
        alertname: TicketingCertificateExpiring
        exp_alerts:
          - exp_labels: { severity: ticket, instance: a, certificate: peer }
            exp_annotations:
              summary: "The peer certificate of a has less than 30 days left"
              runbook: "docs/reference/metrics.md#ticketingcertificateexpiring"
      - eval_time: 5m
        alertname: TicketingCertificateExpiryImminent
        exp_alerts:
          - exp_labels: { severity: page, instance: a, certificate: peer }
            exp_annotations:
              summary: "The peer certificate of a has less than 2 days left"
              runbook: "docs/reference/metrics.md#ticketingcertificateexpiryimminent"
      - eval_time: 5m
        alertname: TicketingConfigReloadFailed
        exp_alerts:
          - exp_labels: { severity: ticket, instance: a }
            exp_annotations:
              summary: "a failed to reload its tokens and certificates"
              runbook: "docs/reference/metrics.md#ticketingconfigreloadfailed"

  - name: the majority is down
    interval: 5s
    input_series:
      - { series: 'up{job="ticketing", instance="a"}', values: "1x60" }
      - { series: 'up{job="ticketing", instance="b"}', values: "1x20 0x40" }
      - { series: 'ticketing_leading{job="ticketing", instance="a"}', values: "1x20 0x40" }
    alert_rule_test:
      - { eval_time: 1m, alertname: TicketingNoLeader }
      - eval_time: 2m30s
        alertname: TicketingNoLeader
        exp_alerts:
          - exp_labels: { severity: page, job: ticketing }
            exp_annotations:
              summary: "Cluster ticketing has no leader and cannot grant locks"
              runbook: "docs/reference/metrics.md#ticketingnoleader"
      - eval_time: 2m30s
        alertname: TicketingNodeDown
        exp_alerts:
          - exp_labels: { severity: page, job: ticketing, instance: b }
            exp_annotations:
              summary: "b is not responding"
              runbook: "docs/reference/metrics.md#ticketingnodedown"

  - name: an isolated follower and slow releases
    interval: 5s
    input_series:
      - { series: 'ticketing_leader_known{job="ticketing", instance="a"}', values: "1x120" }
      - { series: 'ticketing_leader_known{job="ticketing", instance="c"}', values: "0x120" }
      - { series: 'ticketing_member_unhealthy{job="ticketing", instance="a", slot="1", reason="unreachable"}', values: "0x120" }
      - { series: 'ticketing_member_unhealthy{job="ticketing", instance="a", slot="2", reason="silent"}', values: "1x57 0x62" }
      - { series: 'ticketing_member_unhealthy{job="ticketing", instance="a", slot="2", reason="unreachable"}', values: "0x57 1x62" }
      - { series: 'ticketing_member_unhealthy{job="ticketing", instance="c", slot="0", reason="unreachable"}', values: "1x120" }
      - { series: 'ticketing_release_seconds_bucket{job="ticketing", instance="a", le="0.131072"}', values: "0x120" }
      - { series: 'ticketing_release_seconds_bucket{job="ticketing", instance="a", le="0.196608"}', values: "0+100x120" }
      - { series: 'ticketing_release_seconds_bucket{job="ticketing", instance="a", le="+Inf"}', values: "0+100x120" }
    alert_rule_test:
      - eval_time: 5m
        alertname: TicketingRedundancyLost
        exp_alerts:
          - exp_labels: { severity: ticket, job: ticketing, slot: "2" }
            exp_annotations:
              summary: "ticketing cannot count on slot 2"
              runbook: "docs/reference/metrics.md#ticketingredundancylost"
      - eval_time: 5m
        alertname: TicketingSlowReleases
        exp_alerts:
          - exp_labels: { severity: ticket, job: ticketing }
            exp_annotations:
              summary: "p99 release latency of ticketing is above 100 ms"
              runbook: "docs/reference/metrics.md#ticketingslowreleases"

  - name: a single node with a hung disk and a full lock table
    interval: 5s
    input_series:
      - { series: 'ticketing_unhealthy{job="ticketing", instance="a", reason="disk_hung"}', values: "0x11 1x24 0x24" }
      - { series: 'ticketing_unhealthy{job="ticketing", instance="a", reason="disk_full"}', values: "0x60" }
      - { series: 'ticketing_refusals_total{job="ticketing", instance="a", reason="locks_per_shard"}', values: "0+1x60" }
    alert_rule_test:
      - eval_time: 1m35s
        alertname: TicketingNodeUnhealthy
        exp_alerts:
          - exp_labels: { severity: page, job: ticketing, instance: a, reason: disk_hung }
            exp_annotations:
              summary: "a is unhealthy: disk_hung"
              runbook: "docs/reference/metrics.md#ticketingnodeunhealthy"
      - { eval_time: 4m, alertname: TicketingNodeUnhealthy }
      - eval_time: 4m
        alertname: TicketingOverloaded
        exp_alerts:
          - exp_labels: { severity: ticket, job: ticketing, instance: a, reason: locks_per_shard }
            exp_annotations:
              summary: "a is rejecting requests: locks_per_shard"
              runbook: "docs/reference/metrics.md#ticketingoverloaded"

  - name: a slow upgrade, and a node with a revoked token
    interval: 1m
    input_series:
      - { series: 'ticketing_member_differs{job="ticketing", instance="a", slot="2", setting="version"}', values: "_x3 1x8 stale" }
      - { series: 'ticketing_member_differs{job="ticketing", instance="a", slot="1", setting="client_token"}', values: "1x20" }
      - { series: 'ticketing_member_differs{job="ticketing", instance="b", slot="1", setting="client_token"}', values: "1x20" }
    alert_rule_test:
      - { eval_time: 9m, alertname: TicketingMembersDiffer }
      - eval_time: 14m
        alertname: TicketingMembersDiffer
        exp_alerts:
          - exp_labels: { severity: ticket, job: ticketing, slot: "1", setting: client_token }
            exp_annotations:
              summary: "Slot 1 of ticketing differs from other members in client_token"
              runbook: "docs/reference/metrics.md#ticketingmembersdiffer"

  - name: a short sale in which 504 acquires time out and 34 are granted, and healthy ones
    interval: 5s
    input_series:
      - { series: 'ticketing_replies_total{job="sale", kind="timed_out"}', values: "0x11 504x60" }
      - { series: 'ticketing_replies_total{job="sale", kind="acquired"}', values: "0x11 34x60" }
      - { series: 'ticketing_cancels_total{job="impatient"}', values: "0x11 504x60" }
      - { series: 'ticketing_replies_total{job="impatient", kind="acquired"}', values: "0x11 100x60" }
      - { series: 'ticketing_replies_total{job="sold-out", kind="timed_out"}', values: "0x11 50x60" }
      - { series: 'ticketing_replies_total{job="sold-out", kind="acquired"}', values: "0x11 10x60" }
      - { series: 'ticketing_replies_total{job="sold-out", kind="held"}', values: "0x11 100x60" }
      - { series: 'ticketing_replies_total{job="sold-out", kind="dismissed"}', values: "0x11 100x60" }
      - { series: 'ticketing_replies_total{job="busy", kind="timed_out"}', values: "0+10x72" }
      - { series: 'ticketing_replies_total{job="busy", kind="acquired"}', values: "0+100x72" }
      - { series: 'ticketing_replies_total{job="idle", kind="timed_out"}', values: "0x11 3x60" }
      - { series: 'ticketing_replies_total{job="idle", kind="acquired"}', values: "0x72" }
    alert_rule_test:
      - eval_time: 1m30s
        alertname: TicketingAcquiresTimingOut
        exp_alerts:
          - exp_labels: { severity: page, job: sale }
            exp_annotations:
              summary: "More than a quarter of the acquires in sale time out"
              runbook: "docs/reference/metrics.md#ticketingacquirestimingout"
      - { eval_time: 4m, alertname: TicketingAcquiresTimingOut }

  - name: one pool of gateways is cut off or gone, and another has a rolling restart
    interval: 5s
    input_series:
      - { series: 'ticketing_gateway_ready{job="lost", instance="a"}', values: "1x11 0x60" }
      - { series: 'ticketing_gateway_ready{job="lost", instance="b"}', values: "1x11 stale" }
      - { series: 'ticketing_gateway_ready{job="rolling", instance="c"}', values: "1x11 0x60" }
      - { series: 'ticketing_gateway_ready{job="rolling", instance="d"}', values: "1x72" }
    alert_rule_test:
      - eval_time: 2m
        alertname: TicketingNoGateway
        exp_alerts:
          - exp_labels: { severity: page, job: lost }
            exp_annotations:
              summary: "No gateway of lost is ready"
              runbook: "docs/reference/metrics.md#ticketingnogateway"

  - name: in one pool, gateways die, lose the cluster, leave service discovery and restart
    interval: 5s
    input_series:
      - { series: 'ticketing_gateway_ready{job="pool", instance="healthy"}', values: "1x500" }
      - { series: 'ticketing_gateway_ready{job="pool", instance="dead"}', values: "1x11 stale" }
      - { series: 'up{job="pool", instance="dead"}', values: "1x11 0x488" }
      - { series: 'ticketing_gateway_ready{job="pool", instance="isolated"}', values: "1x11 0x60 1x427" }
      - { series: 'ticketing_gateway_ready{job="pool", instance="unlisted"}', values: "1x11 stale" }
      - { series: 'ticketing_gateway_ready{job="pool", instance="restarted"}', values: "1x17 0x5 stale 1x475" }
      # Other alerts cover a node, and a pool with no ready gateway.
      - { series: 'up{job="ticketing", instance="node"}', values: "0x500" }
      - { series: 'ticketing_gateway_ready{job="lost", instance="last"}', values: "1x11 0x488" }
    alert_rule_test:
      - eval_time: 2m
        alertname: TicketingGatewayDown
        exp_alerts:
          - exp_labels: { severity: page, job: pool, instance: dead }
            exp_annotations:
              summary: "The gateway dead of pool is down or not ready"
              runbook: "docs/reference/metrics.md#ticketinggatewaydown"
          - exp_labels: { severity: page, job: pool, instance: isolated }
            exp_annotations:
              summary: "The gateway isolated of pool is down or not ready"
              runbook: "docs/reference/metrics.md#ticketinggatewaydown"
          - exp_labels: { severity: page, job: pool, instance: unlisted }
            exp_annotations:
              summary: "The gateway unlisted of pool is down or not ready"
              runbook: "docs/reference/metrics.md#ticketinggatewaydown"
      - eval_time: 40m
        alertname: TicketingGatewayDown
        exp_alerts:
          - exp_labels: { severity: page, job: pool, instance: dead }
            exp_annotations:
              summary: "The gateway dead of pool is down or not ready"
              runbook: "docs/reference/metrics.md#ticketinggatewaydown"

  - name: slow grants, lasting errors and a credential at its limit
    interval: 5s
    input_series:
      - { series: 'ticketing_acquire_seconds_bucket{job="sale", le="6.291456"}', values: "0x60" }
      - { series: 'ticketing_acquire_seconds_bucket{job="sale", le="+Inf"}', values: "0+5x60" }
      - { series: 'ticketing_acquire_seconds_count{job="sale"}', values: "0+5x60" }
      - { series: 'ticketing_replies_total{job="sale", kind="acquired"}', values: "0+5x60" }
      - { series: 'ticketing_replies_total{job="sale", kind="error"}', values: "0+1x60" }
      - { series: 'ticketing_replies_total{job="failover", kind="error"}', values: "0x30 5000x30" }
      - { series: 'ticketing_refusals_total{instance="a", reason="credential_acquires"}', values: "0+1x60" }
    alert_rule_test:
      - eval_time: 3m
        alertname: TicketingSlowAcquires
        exp_alerts:
          - exp_labels: { severity: ticket, job: sale }
            exp_annotations:
              summary: "p90 acquire latency of sale is above 5 s"
              runbook: "docs/reference/metrics.md#ticketingslowacquires"
      - eval_time: 3m
        alertname: TicketingRequestsFailing
        exp_alerts:
          - exp_labels: { severity: ticket, job: sale, kind: error }
            exp_annotations:
              summary: "More than 5% of the replies in sale are error"
              runbook: "docs/reference/metrics.md#ticketingrequestsfailing"
      - eval_time: 3m
        alertname: TicketingOverloaded
        exp_alerts:
          - exp_labels: { severity: ticket, instance: a, reason: credential_acquires }
            exp_annotations:
              summary: "a is rejecting requests: credential_acquires"
              runbook: "docs/reference/metrics.md#ticketingoverloaded"

  - name: one cluster leaves service discovery, and one node of another
    interval: 1m
    input_series:
      - { series: 'ticketing_leading{job="gone", instance="a"}', values: "1 1 stale" }
      - { series: 'ticketing_leading{job="partly", instance="b"}', values: "1x60" }
      - { series: 'ticketing_member_connected{job="partly", instance="b", slot="1"}', values: "1x60" }
      - { series: 'ticketing_leading{job="degraded", instance="c"}', values: "1x60" }
      - { series: 'ticketing_member_connected{job="degraded", instance="c", slot="1"}', values: "0x60" }
    alert_rule_test:
      - { eval_time: 2m, alertname: TicketingNoMetrics }
      - eval_time: 1h
        alertname: TicketingNoMetrics
        exp_alerts:
          - exp_labels: { severity: page, job: gone }
            exp_annotations:
              summary: "No node of gone reports metrics"
              runbook: "docs/reference/metrics.md#ticketingnometrics"
      - eval_time: 6m
        alertname: TicketingNodeNotScraped
        exp_alerts:
          - exp_labels: { severity: ticket, job: partly }
            exp_annotations:
              summary: "Prometheus does not scrape every running node of partly"
              runbook: "docs/reference/metrics.md#ticketingnodenotscraped"

  - name: no cluster was ever scraped
    interval: 5s
    input_series: []
    alert_rule_test:
      - eval_time: 2m
        alertname: TicketingNoMetrics
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: "No node of any cluster reports metrics"
              runbook: "docs/reference/metrics.md#ticketingnometrics"

  - name: only an open room with visitors can stall
    interval: 5s
    input_series:
      - { series: 'ticketing_room_waiting{job="a", instance="a", room="stalled"}', values: "500x60" }
      - { series: 'ticketing_room_open{job="a", instance="a", room="stalled"}', values: "1x60" }
      - { series: 'ticketing_room_entered_per_minute{job="a", instance="a", room="stalled"}', values: "0x60" }
      - { series: 'ticketing_room_waiting{job="a", instance="a", room="moving"}', values: "500x60" }
      - { series: 'ticketing_room_open{job="a", instance="a", room="moving"}', values: "1x60" }
      - { series: 'ticketing_room_entered_per_minute{job="a", instance="a", room="moving"}', values: "1x11 0x5 1x42" }
      - { series: 'ticketing_room_waiting{job="a", instance="a", room="paused"}', values: "500x60" }
      - { series: 'ticketing_room_open{job="a", instance="a", room="paused"}', values: "0x60" }
      - { series: 'ticketing_room_entered_per_minute{job="a", instance="a", room="paused"}', values: "0x60" }
      - { series: 'ticketing_room_waiting{job="a", instance="a", room="abandoned"}', values: "500x18 0x41" }
      - { series: 'ticketing_room_open{job="a", instance="a", room="abandoned"}', values: "1x60" }
      - { series: 'ticketing_room_entered_per_minute{job="a", instance="a", room="abandoned"}', values: "0x60" }
    alert_rule_test:
      - { eval_time: 85s, alertname: TicketingRoomStalled }
      - eval_time: 3m
        alertname: TicketingRoomStalled
        exp_alerts:
          - exp_labels: { severity: page, job: a, room: stalled }
            exp_annotations:
              summary: "Visitors wait in the open room stalled, and none enters"
              runbook: "docs/reference/metrics.md#ticketingroomstalled"

  - name: a long suspension pages, and a busy shop or a lagging node does not
    interval: 5s
    input_series:
      - { series: 'ticketing_room_suspended{job="a", instance="a", room="down"}', values: "1x70" }
      - { series: 'ticketing_room_suspended{job="a", instance="a", room="busy"}', values: "1x70" }
      - { series: 'ticketing_room_called_per_minute{job="a", instance="a", room="busy"}', values: "40x70" }
      - { series: 'ticketing_room_suspended{job="a", instance="a", room="resumed"}', values: "0x70" }
      - { series: 'ticketing_room_suspended{job="a", instance="b", room="resumed"}', values: "1x70" }
    alert_rule_test:
      - { eval_time: 3m, alertname: TicketingRoomSuspended }
      - eval_time: 5m
        alertname: TicketingRoomSuspended
        exp_alerts:
          - exp_labels: { severity: page, job: a, room: down }
            exp_annotations:
              summary: "The health check has suspended the room down for minutes"
              runbook: "docs/reference/metrics.md#ticketingroomsuspended"

  - name: a full room pages, and a refused script does not
    interval: 5s
    input_series:
      - { series: 'ticketing_room_refusals_total{job="a", instance="a", room="flooded", reason="full"}', values: "0+50x12 600x48" }
      - { series: 'ticketing_room_refusals_total{job="a", instance="a", room="busy", reason="network_share"}', values: "0+50x60" }
    alert_rule_test:
      - eval_time: 90s
        alertname: TicketingRoomFull
        exp_alerts:
          - exp_labels: { severity: page, job: a, room: flooded }
            exp_annotations:
              summary: "The room flooded is full, and refuses newcomers"
              runbook: "docs/reference/metrics.md#ticketingroomfull"
      - { eval_time: 4m, alertname: TicketingRoomFull }
