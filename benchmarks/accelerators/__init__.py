"""Steps that are compiled or planned for GPUs and TPUs, without having them."""
