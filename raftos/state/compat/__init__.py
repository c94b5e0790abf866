"""The results that earlier releases gave, kept so that their log entries replay to the same state hash."""
