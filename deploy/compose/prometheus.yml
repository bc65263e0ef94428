# The scrape configuration for deploy/compose.yaml.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - rules.yml
  - alerts.yml

scrape_configs:
  - job_name: quorate
    static_configs:
      - targets: ["n1:7480"]
        labels: { cluster: compose, node: n1 }
      - targets: ["n2:7480"]
        labels: { cluster: compose, node: n2 }
      - targets: ["n3:7480"]
        labels: { cluster: compose, node: n3 }
