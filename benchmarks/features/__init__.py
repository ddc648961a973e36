"""Times the documented features, each beside what a user would write instead."""
