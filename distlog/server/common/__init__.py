"""What gRPC and Kafka's protocol share: permissions, the audit log, deadlines, limits and memory budgets."""
