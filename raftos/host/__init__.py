"""A node on its host: its directory, its addresses, and how it joins and rejoins."""
