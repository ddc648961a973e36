"""What several tests share: ways to run jobs, small models, and methods as formulas."""
