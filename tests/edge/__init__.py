"""Tests of the load balancer configuration, with each supported program."""
