# No engine needs an override. This file exists because the .env of release 0.6.0 names it in COMPOSE_FILE.
services: { fw-a: {} }
