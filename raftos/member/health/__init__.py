"""Status, alarms, and the checks of this member's state and disk."""
