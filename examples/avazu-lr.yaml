# Logistic regression with FTRL-Proximal on the Avazu click log, trained one example at a time.
#
# Data: the published train.csv, plain or gzip. Its column `hour` (YYMMDDHH) is the event time.
#   trilith train examples/avazu-lr.yaml
job: avazu-lr

source:
  format: avazu
  path: ${TRILITH_DATA:-../../shared/data}/avazu-10k/train.csv.gz

features:
  - {name: hour, kind: hour_of_day}
  - {name: C1, kind: categorical}
  - {name: "C{14..21}", kind: categorical}
  - {name: banner_pos, kind: categorical}
  - {name: site_id, kind: categorical}
  - {name: site_domain, kind: categorical}
  - {name: site_category, kind: categorical}
  - {name: app_id, kind: categorical}
  - {name: app_domain, kind: categorical}
  - {name: app_category, kind: categorical}
  - {name: device_model, kind: categorical}
  - {name: device_type, kind: categorical}
  - {name: device_conn_type, kind: categorical}
  # Most of these millions of IDs never return. Admit an ID on its second occurrence, and expire it after a week.
  - {name: device_id, kind: categorical, admission: {after: 2}, ttl: 7d}
  - {name: device_ip, kind: categorical, admission: {after: 2}, ttl: 7d}
  - {name: site_x_banner, kind: cross, of: [site_id, banner_pos]}
  - {name: app_x_model, kind: cross, of: [app_id, device_model], admission: {after: 2}}

model: {kind: logistic}

tables:
  default:
    optimizer: {kind: ftrl, alpha: 0.05, beta: 1.0, l1: 0.0, l2: 0.1}

train:
  grain: example
  metrics: {window: 1h, group_by: [banner_pos]}
