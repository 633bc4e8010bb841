# Prometheus alert rules; docs/reference/metrics.md explains how to respond to each.
# Use one `job` per cluster and a scrape interval of at most 5 s.
groups:
  - name: ticketing
    rules:
      - alert: TicketingNoLeader
        expr: max by (job) (ticketing_leading) == 0
        for: 10s
        labels: { severity: page }
        annotations:
          summary: "Cluster {{ $labels.job }} has no leader and cannot grant locks"
          runbook: "docs/reference/metrics.md#ticketingnoleader"

      - alert: TicketingNodeDown
        expr: up{job=~".*ticketing.*"} == 0
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} is not responding"
          runbook: "docs/reference/metrics.md#ticketingnodedown"

      - alert: TicketingNoMetrics
        # A target that leaves service discovery has no `up` series. The second half covers a cluster
        # that was never seen.
        expr: (group by (job) (last_over_time(ticketing_leading[24h])) unless group by (job) (ticketing_leading)) or (absent(ticketing_leading) unless on () last_over_time(ticketing_leading[24h]))
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "No node of {{ or $labels.job \"any cluster\" }} reports metrics"
          runbook: "docs/reference/metrics.md#ticketingnometrics"

      - alert: TicketingAcquiresTimingOut
        # Cancels do not count, because buyers leave the queues of a healthy sale too.
        expr: (sum by (job) (increase(ticketing_replies_total{kind="timed_out"}[2m])) > 10) > sum by (job) (increase(ticketing_replies_total{kind=~"acquired|held|dismissed"}[2m])) / 3
        for: 15s
        labels: { severity: page }
        annotations:
          summary: "More than a quarter of the acquires in {{ $labels.job }} time out"
          runbook: "docs/reference/metrics.md#ticketingacquirestimingout"

      - alert: TicketingNoGateway
        # The nodes see no request, and so no failure, while the gateways are down or cannot reach them.
        expr: group by (job) (last_over_time(ticketing_gateway_ready[30m])) unless on (job) ticketing_gateway_ready == 1
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "No gateway of {{ $labels.job }} is ready"
          runbook: "docs/reference/metrics.md#ticketingnogateway"

      - alert: TicketingGatewayDown
        # The gateway is unreachable, not ready, or has left service discovery. The delay outlasts a restart.
        expr: (group by (job, instance) (up == 0 or last_over_time(ticketing_gateway_ready[30m])) unless on (job, instance) ticketing_gateway_ready == 1) and on (job) ticketing_gateway_ready == 1
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "The gateway {{ $labels.instance }} of {{ $labels.job }} is down or not ready"
          runbook: "docs/reference/metrics.md#ticketinggatewaydown"

      - alert: TicketingRoomStalled
        # Long enough for visitors that have left to become absent, and for the lowest rate.
        expr: max by (job, room) (ticketing_room_waiting > 0 and ticketing_room_open == 1 and ticketing_room_entered_per_minute == 0)
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "Visitors wait in the open room {{ $labels.room }}, and none enters"
          runbook: "docs/reference/metrics.md#ticketingroomstalled"

      - alert: TicketingRoomSuspended
        # A busy shop has many short suspensions, with calls between them. The majority outvotes a lagging node.
        expr: avg by (job, room) (ticketing_room_suspended) > 0.5 unless on (job, room) ticketing_room_called_per_minute > 0
        for: 4m
        labels: { severity: page }
        annotations:
          summary: "The health check has suspended the room {{ $labels.room }} for minutes"
          runbook: "docs/reference/metrics.md#ticketingroomsuspended"

      - alert: TicketingRoomFull
        # Giving up absent numbers is no reason to page: after a flood, a room does so for a day.
        expr: max by (job, room) (rate(ticketing_room_refusals_total{reason="full"}[1m])) > 0
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "The room {{ $labels.room }} is full, and refuses newcomers"
          runbook: "docs/reference/metrics.md#ticketingroomfull"

      - alert: TicketingNodeUnhealthy
        expr: ticketing_unhealthy == 1
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} is unhealthy: {{ $labels.reason }}"
          runbook: "docs/reference/metrics.md#ticketingnodeunhealthy"

      - alert: TicketingCertificateExpiryImminent
        expr: ticketing_certificate_expiry_time_seconds - time() < 2 * 86400
        labels: { severity: page }
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} has less than 2 days left"
          runbook: "docs/reference/metrics.md#ticketingcertificateexpiryimminent"

      - alert: TicketingLogFull
        expr: ticketing_log_full == 1
        for: 10s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} is out of log space and rejects acquires with Busy"
          runbook: "docs/reference/metrics.md#ticketinglogfull"

      - alert: TicketingGrantRejected
        expr: increase(ticketing_grants_rejected_total[10m]) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} rejected a log entry that granted an already held key"
          runbook: "docs/reference/metrics.md#ticketinggrantrejected"

      - alert: TicketingDiskFilling
        expr: ticketing_disk_free_bytes / ticketing_disk_size_bytes < 0.1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} has less than 10% free disk space"
          runbook: "docs/reference/metrics.md#ticketingdiskfilling"

      - alert: TicketingStorageDamaged
        expr: increase(ticketing_storage_errors_total[10m]) > 0 or ticketing_storage_damaged == 1
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} found damage in its data directory"
          runbook: "docs/reference/metrics.md#ticketingstoragedamaged"

      - alert: TicketingStorageNotDurable
        expr: ticketing_storage_volatile == 1
        labels: { severity: ticket }
        annotations:
          summary: "The data directory of {{ $labels.instance }} is not on durable storage"
          runbook: "docs/reference/metrics.md#ticketingstoragenotdurable"

      - alert: TicketingRedundancyLost
        # A node without a leader may be the one that is isolated, so its view is ignored. The
        # reasons are merged, so that the alert does not start over when one leads to another.
        expr: max by (job, slot) (ticketing_member_unhealthy and on (job, instance) ticketing_leader_known == 1) == 1
        for: 30s
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }} cannot count on slot {{ $labels.slot }}"
          runbook: "docs/reference/metrics.md#ticketingredundancylost"

      - alert: TicketingMembersDiffer
        # The delay lets a rotation or an upgrade finish.
        expr: max by (job, slot, setting) (ticketing_member_differs) == 1
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "Slot {{ $labels.slot }} of {{ $labels.job }} differs from other members in {{ $labels.setting }}"
          runbook: "docs/reference/metrics.md#ticketingmembersdiffer"

      - alert: TicketingFrequentLeaderChanges
        expr: max by (job) (increase(ticketing_leader_changes_total[10m])) > 3
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }} had more than 3 leader changes in 10 minutes"
          runbook: "docs/reference/metrics.md#ticketingfrequentleaderchanges"

      - alert: TicketingFrequentRestarts
        expr: changes(ticketing_start_time_seconds[15m]) > 2
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} restarted more than twice in 15 minutes"
          runbook: "docs/reference/metrics.md#ticketingfrequentrestarts"

      - alert: TicketingNodeNotScraped
        expr: count by (job) (ticketing_leading) < 1 + max by (job) (sum by (job, instance) (ticketing_member_connected))
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "Prometheus does not scrape every running node of {{ $labels.job }}"
          runbook: "docs/reference/metrics.md#ticketingnodenotscraped"

      - alert: TicketingRequestsFailing
        # The errors of one failover leave the window before the delay ends.
        expr: sum by (job, kind) (rate(ticketing_replies_total{kind=~"error|indeterminate"}[1m])) > on (job) group_left sum by (job) (rate(ticketing_replies_total[1m])) / 20
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "More than 5% of the replies in {{ $labels.job }} are {{ $labels.kind }}"
          runbook: "docs/reference/metrics.md#ticketingrequestsfailing"

      - alert: TicketingSlowAcquires
        expr: histogram_quantile(0.9, sum by (job, le) (rate(ticketing_acquire_seconds_bucket[2m]))) > 5 and sum by (job) (increase(ticketing_acquire_seconds_count[2m])) > 10
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "p90 acquire latency of {{ $labels.job }} is above 5 s"
          runbook: "docs/reference/metrics.md#ticketingslowacquires"

      - alert: TicketingSlowReleases
        expr: histogram_quantile(0.99, sum by (job, le) (rate(ticketing_release_seconds_bucket[2m]))) > 0.1
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "p99 release latency of {{ $labels.job }} is above 100 ms"
          runbook: "docs/reference/metrics.md#ticketingslowreleases"

      - alert: TicketingSlowDisk
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(ticketing_log_append_seconds_bucket[5m]))) > 0.05
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "p99 log write latency on {{ $labels.instance }} is above 50 ms"
          runbook: "docs/reference/metrics.md#ticketingslowdisk"

      - alert: TicketingCertificateExpiring
        expr: ticketing_certificate_expiry_time_seconds - time() < 30 * 86400
        labels: { severity: ticket }
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} has less than 30 days left"
          runbook: "docs/reference/metrics.md#ticketingcertificateexpiring"

      - alert: TicketingConfigReloadFailed
        expr: ticketing_config_reload_failed == 1
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} failed to reload its tokens and certificates"
          runbook: "docs/reference/metrics.md#ticketingconfigreloadfailed"

      - alert: TicketingOverloaded
        # Lists the reasons that are normal or have their own alert, so that no limit is left out.
        expr: rate(ticketing_refusals_total{reason!~"key_held|not_serving|disk_full|room_numbers|diverged|duplicate_releases|credential_prefixes|.*connections?|listen_backlog"}[1m]) > 0
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} is rejecting requests: {{ $labels.reason }}"
          runbook: "docs/reference/metrics.md#ticketingoverloaded"

      - alert: TicketingConnectionsRejected
        expr: sum without (reason) (rate(ticketing_refusals_total{reason=~".*connections|listen_backlog"}[1m])) > 0 or rate(ticketing_accept_errors_total[1m]) > 0
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} is rejecting connections"
          runbook: "docs/reference/metrics.md#ticketingconnectionsrejected"

      - alert: TicketingLeasesExpiring
        expr: max by (job) (rate(ticketing_expired_total[5m])) > 0.01 * sum by (job) (rate(ticketing_replies_total{kind="acquired"}[5m]))
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "More than 1% of the locks in {{ $labels.job }} expire instead of being released"
          runbook: "docs/reference/metrics.md#ticketingleasesexpiring"

      - alert: TicketingAuthenticationFailures
        expr: rate(ticketing_handshakes_refused_total[5m]) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "Clients repeatedly fail to authenticate to {{ $labels.instance }}"
          runbook: "docs/reference/metrics.md#ticketingauthenticationfailures"
