"""What concerns the whole process: forks, signals and child processes."""
