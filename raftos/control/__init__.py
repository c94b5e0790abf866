"""The leader's periodic planners: liveness, membership, upgrades, expiry and chunk placement."""
