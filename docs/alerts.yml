# Alert rules for Prometheus: what to page on, and what to look at by day. See docs/monitoring.md.
#
# A counter appears with the first thing that it counts, which `increase` does not see. For a counter that was
# not there before, the rules take its value.
groups:
  - name: distlock
    rules:
      # Leave out the template of a leader whose terms end by `max_hold`.
      - alert: DistlockLockLost
        expr: |
          sum by (template, reason) (
            (distlock_lost_total{reason!="shutdown"} unless distlock_lost_total offset 5m)
            or increase(distlock_lost_total{reason!="shutdown"}[5m])
          ) > 0
        labels:
          severity: page
        annotations:
          summary: "A lock on {{ $labels.template }} was lost ({{ $labels.reason }})"
          description: "Its body was stopped, or ran beside another one. Find out what it did."
      - alert: DistlockStoreUnreachable
        # One error is over after two minutes, and pages nobody.
        expr: |
          sum by (kind) (
            (distlock_store_errors_total{kind=~"unreachable|disconnected|timed_out|unavailable|read_only|not_replicated|no_quorum|too_late"} unless distlock_store_errors_total offset 2m)
            or increase(distlock_store_errors_total{kind=~"unreachable|disconnected|timed_out|unavailable|read_only|not_replicated|no_quorum|too_late"}[2m])
          ) > 0
        for: 3m
        labels:
          severity: page
        annotations:
          summary: "The lock server does not answer ({{ $labels.kind }})"
          description: "Locks are not granted, and those that are held are lost within their ttl."
      - alert: DistlockStoreRefuses
        expr: |
          sum by (kind) (
            (distlock_store_errors_total{kind=~"refused|unfit|wrong_type|nonsense"} unless distlock_store_errors_total offset 15m)
            or increase(distlock_store_errors_total{kind=~"refused|unfit|wrong_type|nonsense"}[15m])
          ) > 0
        labels:
          severity: ticket
        annotations:
          summary: "The lock server refuses commands ({{ $labels.kind }})"
          description: "Only a change of the set-up helps. The log has the error."
      - alert: DistlockReleaseFailed
        expr: |
          sum by (template) (
            (distlock_releases_failed_total unless distlock_releases_failed_total offset 15m)
            or increase(distlock_releases_failed_total[15m])
          ) > 0
        labels:
          severity: ticket
        annotations:
          summary: "A lock on {{ $labels.template }} was left to its ttl"
          description: "The key stayed taken for as long as that."
      - alert: DistlockDoneAndNotNoted
        expr: |
          sum by (template) (
            (distlock_not_marked_total unless distlock_not_marked_total offset 15m)
            or increase(distlock_not_marked_total[15m])
          ) > 0
        labels:
          severity: ticket
        annotations:
          summary: "Work on {{ $labels.template }} may be done twice"
          description: "It was done, and the lock server did not note that (once). The log has the key."
      - alert: DistlockMarginThin
        # A third of a ttl of 30 s is 10 s. Set the limit to a tenth of your shortest ttl.
        expr: histogram_quantile(0.01, sum by (le, template) (rate(distlock_margin_seconds_bucket[15m]))) < 1
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "Locks on {{ $labels.template }} are nearly lost"
          description: "One hundredth of them ended with less than a second left. Raise the ttl, or find what blocks the runtime."
      - alert: DistlockWaitLong
        # Set the limit to what your callers can bear.
        expr: histogram_quantile(0.99, sum by (le, template) (rate(distlock_wait_seconds_bucket[15m]))) > 5
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "Calls wait long for {{ $labels.template }}"
          description: "The holders take too long, or the key is too coarse."
