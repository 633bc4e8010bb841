# Alert rules for Prometheus. What each means and what to do: docs/reference/metrics.md.
# They take all targets of one `job` for one cluster; scrape every 5 s or more often.
groups:
  - name: ticketing
    rules:
      - alert: TicketingNoLeader
        expr: max by (job) (ticketing_leading) == 0
        for: 10s
        labels: { severity: page }
        annotations:
          summary: "No node of {{ $labels.job }} grants locks"
          runbook: "docs/reference/metrics.md#ticketingnoleader"

      - alert: TicketingNodeDown
        expr: up{job=~".*ticketing.*"} == 0
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          runbook: "docs/reference/metrics.md#ticketingnodedown"

      - alert: TicketingLogFull
        expr: ticketing_log_full == 1
        for: 10s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} has no room for its log: acquires are answered Busy"
          runbook: "docs/reference/metrics.md#ticketinglogfull"

      - alert: TicketingGrantRejected
        expr: increase(ticketing_grants_rejected_total[10m]) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} met a grant of a key that was held"
          runbook: "docs/reference/metrics.md#ticketinggrantrejected"

      - alert: TicketingDiskFilling
        expr: ticketing_disk_free_bytes / ticketing_disk_size_bytes < 0.1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "Under 10 % of the disk of {{ $labels.instance }} are free"
          runbook: "docs/reference/metrics.md#ticketingdiskfilling"

      - alert: TicketingMemberDisconnected
        expr: ticketing_member_connected == 0 and on (job, instance) ticketing_leading == 1
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "The leader of {{ $labels.job }} has no connection with slot {{ $labels.slot }}"
          runbook: "docs/reference/metrics.md#ticketingmemberdisconnected"

      - alert: TicketingMemberLagging
        expr: ticketing_member_lag > 100000
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "Slot {{ $labels.slot }} of {{ $labels.job }} is {{ $value }} entries behind"
          runbook: "docs/reference/metrics.md#ticketingmemberlagging"

      - alert: TicketingFrequentLeaderChanges
        expr: max by (job) (increase(ticketing_leader_changes_total[10m])) > 3
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }} changed its leader more than three times in ten minutes"
          runbook: "docs/reference/metrics.md#ticketingfrequentleaderchanges"

      - alert: TicketingFrequentRestarts
        expr: changes(ticketing_start_time_seconds[15m]) > 2
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} started more than twice in a quarter of an hour"
          runbook: "docs/reference/metrics.md#ticketingfrequentrestarts"

      - alert: TicketingSlowReleases
        expr: histogram_quantile(0.99, sum by (job, le) (rate(ticketing_release_seconds_bucket[2m]))) > 0.1
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "One release in a hundred takes {{ $labels.job }} over 100 ms"
          runbook: "docs/reference/metrics.md#ticketingslowreleases"

      - alert: TicketingSlowDisk
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(ticketing_log_append_seconds_bucket[5m]))) > 0.05
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "One write in a hundred takes the disk of {{ $labels.instance }} over 50 ms"
          runbook: "docs/reference/metrics.md#ticketingslowdisk"

      - alert: TicketingOverloaded
        expr: rate(ticketing_admission_refused_total[1m]) > 0
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} turns acquires away because it cannot keep up"
          runbook: "docs/reference/metrics.md#ticketingoverloaded"

      - alert: TicketingConnectionsRejected
        expr: rate(ticketing_connections_rejected_total[1m]) > 0 or rate(ticketing_accept_errors_total[1m]) > 0
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} turns connections away"
          runbook: "docs/reference/metrics.md#ticketingconnectionsrejected"

      - alert: TicketingLeasesExpiring
        expr: max by (job) (rate(ticketing_expired_total[5m])) > 0.01 * sum by (job) (rate(ticketing_replies_total{kind="acquired"}[5m]))
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "More than one lock in a hundred of {{ $labels.job }} is taken back because its lease ran out"
          runbook: "docs/reference/metrics.md#ticketingleasesexpiring"

      - alert: TicketingAuthenticationFailures
        expr: rate(ticketing_handshakes_refused_total[5m]) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "Somebody shows {{ $labels.instance }} a wrong client token again and again"
          runbook: "docs/reference/metrics.md#ticketingauthenticationfailures"
