#!/usr/bin/env bash
# Removes the Compose cluster with its networks, volumes and image. `make compose-down` runs this script. The shared
# images (debian, rust, prom/prometheus) are kept.
set -euo pipefail
cd "$(dirname "$0")/../.."
. deploy/compose/engine.sh

need_engine
COMPOSE_PROFILES=$ALL_PROFILES compose down --volumes --remove-orphans --timeout 2
image=${TIDEGATE_IMAGE:-tidegate-compose}
! docker image inspect "$image" >/dev/null 2>&1 || docker image rm "$image" >/dev/null
! are_settings_ours || rm $SETTINGS
