"""An operator who follows the manual without pauses, under faults and uploads."""
