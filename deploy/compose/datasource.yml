# Grafana's data source for deploy/compose.yaml.
apiVersion: 1

datasources:
  - name: Prometheus
    type: prometheus
    uid: quorate-prometheus
    access: proxy
    url: http://prometheus:9090
    isDefault: true
    jsonData:
      # Must match the scrape interval, so that rates span at least four scrapes.
      timeInterval: 15s
