"""Settings and steps that several scenarios share, with one module for each mechanism."""
