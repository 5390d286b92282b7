//! Tests for the Compose dialect. The expected values follow `docker compose config`.
