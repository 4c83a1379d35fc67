# Prometheus configuration for a Stele cluster. Put rules.yml in the same directory, and create
# targets.json there with `stele prometheus targets`. Scraping every second detects a fault within
# five seconds, and costs a node about 3 ms of CPU time per scrape. 15s suits most clusters.
global:
  scrape_interval: 1s
  scrape_timeout: 900ms
  evaluation_interval: 1s

rule_files:
  - rules.yml

scrape_configs:
  - job_name: stele
    # Target labels: stele_cluster, node, node_region and zone. Metrics use `region` for the region
    # that they describe.
    file_sd_configs:
      - files: [targets.json]
        refresh_interval: 5s
