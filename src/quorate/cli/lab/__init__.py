"""Commands that simulate, check and compare consensus protocols."""
