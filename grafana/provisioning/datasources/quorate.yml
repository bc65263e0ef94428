# Prometheus data source. Copy this file to /etc/grafana/provisioning/datasources/.
apiVersion: 1

datasources:
  - name: Prometheus
    type: prometheus
    uid: quorate-prometheus
    access: proxy
    url: http://127.0.0.1:9090
    isDefault: true
    jsonData:
      # Must match the scrape interval, so that rates span at least four scrapes.
      timeInterval: 15s
