import java.io.File;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.hdfs.MiniDFSCluster;

/**
 * Hdfs DIRECTORY PORT: a name node and three data nodes on loopback, until the process is killed. A file system that
 * already exists in the directory is reused.
 */
class Hdfs {
    public static void main(String[] arguments) throws Exception {
        File directory = new File(arguments[0]);
        new MiniDFSCluster.Builder(new Configuration(), directory)
                .format(!new File(directory, "data").exists())
                .nameNodePort(Integer.parseInt(arguments[1]))
                .numDataNodes(3)
                .build()
                .waitActive();
        System.out.println("serving");
        Thread.currentThread().join();
    }
}
