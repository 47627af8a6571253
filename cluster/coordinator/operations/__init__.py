"""Operations on a running job, with one module for each operation.

Interface: `failover`, `guard`, `inspection`, `models`, `resharding`, `rollback`, `scaling` and `snapshot`.
"""
