"""``SharedDiLoCo`` against its goals, and against GradientMail on the same S3 server."""
