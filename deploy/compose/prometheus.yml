# Configuration of the optional Prometheus service in docker-compose.yml.

global:
  scrape_interval: 5s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: tidegate
    static_configs:
      - { targets: ["198.18.0.11:9477"], labels: { node: fw-a } }
      - { targets: ["198.18.0.12:9477"], labels: { node: fw-b } }
      - { targets: ["198.18.0.19:9477"], labels: { node: witness } }
  # The third node is optional. It has a separate job name so that no alert fires while it is not running.
  - job_name: third-node
    static_configs:
      - { targets: ["198.18.0.13:9477"], labels: { node: fw-c } }
