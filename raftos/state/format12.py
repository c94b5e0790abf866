"""The statements that migrate the state from format 11 to 12 (feature level 4), by feature."""

# Principals

PRINCIPALS = ()

# Access policies and verified chat senders

POLICIES = ()

# Secrets

SECRETS = ()

# Triggers

TRIGGERS = ()

# Services

SERVICES = ()

# The whole step

ACTIONS = (
    *PRINCIPALS,
    *POLICIES,
    *SECRETS,
    *TRIGGERS,
    *SERVICES,
)
