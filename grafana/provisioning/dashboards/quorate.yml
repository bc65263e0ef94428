# Dashboard provider. Copy this file to /etc/grafana/provisioning/dashboards/, and the dashboards to the path below.
apiVersion: 1

providers:
  - name: quorate
    folder: Quorate
    type: file
    allowUiUpdates: false
    options:
      path: /var/lib/grafana/dashboards/quorate
