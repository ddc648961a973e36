"""Running a job: checkpoints, fault tolerance and telemetry."""
