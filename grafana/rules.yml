# Recording rules for the service level objective: 99.9% of requests, excluding client errors, succeed within 100 ms.
#
# A request is bad if it fails or takes longer. A burn rate of 1 spends the monthly error budget in a month; a rate of
# 14.4 spends 2% of it in an hour.
#
# To change the objective, replace le="0.1" below with another bucket of quorate_request_seconds (such as 0.01, 0.025,
# 0.05 or 0.25), and replace 0.001 in alerts.yml.
groups:
  - name: quorate-objective
    rules:
      - record: quorate:bad_requests:ratio_rate5m
        expr: >-
          1 - (
            sum by (cluster, operation) (rate(quorate_request_seconds_bucket{le="0.1"}[5m]))
            /
            (sum by (cluster, operation) (rate(quorate_responses_total{outcome!~"bad_input|too_large|not_allowed|conflict|unsupported"}[5m])) > 0)
          )
      - record: quorate:bad_requests:ratio_rate30m
        expr: >-
          1 - (
            sum by (cluster, operation) (rate(quorate_request_seconds_bucket{le="0.1"}[30m]))
            /
            (sum by (cluster, operation) (rate(quorate_responses_total{outcome!~"bad_input|too_large|not_allowed|conflict|unsupported"}[30m])) > 0)
          )
      - record: quorate:bad_requests:ratio_rate1h
        expr: >-
          1 - (
            sum by (cluster, operation) (rate(quorate_request_seconds_bucket{le="0.1"}[1h]))
            /
            (sum by (cluster, operation) (rate(quorate_responses_total{outcome!~"bad_input|too_large|not_allowed|conflict|unsupported"}[1h])) > 0)
          )
      - record: quorate:bad_requests:ratio_rate6h
        expr: >-
          1 - (
            sum by (cluster, operation) (rate(quorate_request_seconds_bucket{le="0.1"}[6h]))
            /
            (sum by (cluster, operation) (rate(quorate_responses_total{outcome!~"bad_input|too_large|not_allowed|conflict|unsupported"}[6h])) > 0)
          )
      # Share of reads that return siblings. Prometheus 3 stores the bucket bound "1" as "1.0".
      - record: quorate:reads_with_siblings:ratio_rate30m
        expr: >-
          1 - (
            sum by (cluster) (rate(quorate_read_versions_bucket{le=~"1([.]0)?"}[30m]))
            /
            (sum by (cluster) (rate(quorate_read_versions_count[30m])) > 0)
          )
