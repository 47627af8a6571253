"""Compile a job's kernels ahead of time from its job file alone, for the warm-up command.

Interface: `compiling.precompile_kernels` and `standalone_plan.load_standalone_plan`.
"""
